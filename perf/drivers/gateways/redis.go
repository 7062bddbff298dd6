package main

import (
	"bufio"
	"bytes"
	"fmt"
	"log"
	"net"
)

func redisPublisher(_ int, payload []byte) publisher {
	connection := must(net.Dial("tcp", *address))
	command := []byte("*5\r\n")
	for _, argument := range []string{"XADD", *target, "*", "value", string(payload)} {
		command = fmt.Appendf(command, "$%d\r\n%s\r\n", len(argument), argument)
	}
	pipeline, reader := bytes.Repeat(command, *depth), bufio.NewReader(connection)
	return func() {
		must(connection.Write(pipeline))
		for range *depth {
			if line := must(reader.ReadSlice('\n')); line[0] != '$' {
				log.Fatalf("XADD failed: %s", line)
			}
			must(reader.ReadSlice('\n'))
		}
	}
}
