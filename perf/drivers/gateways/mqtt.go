package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"slices"
	"time"
)

// The first bytes of MQTT 3.1.1 packets.
const (
	connect, connAck    = 0x10, 0x20
	publishQos1, pubAck = 0x32, 0x40
	subscribe, subAck   = 0x82, 0x90
)

// The flags of CONNECT, and of CONNACK.
const (
	persistentSession, cleanSession = 0, 2
	sessionAbsent, sessionPresent   = 0, 1
)

// A client has one packet in flight, and so needs only one ID.
var packetID = []byte{0, 1}

type mqttClient struct {
	net.Conn
	reader *bufio.Reader
}

func mqttString(text string) []byte {
	return append(binary.BigEndian.AppendUint16(nil, uint16(len(text))), text...)
}

// delimited returns a tag, a variable-length size and the parts: an MQTT packet, or a Protocol Buffers field.
func delimited(tag byte, parts ...[]byte) []byte {
	body := slices.Concat(parts...)
	return append(binary.AppendUvarint([]byte{tag}, uint64(len(body))), body...)
}

func mqttConnect(index int, flags, expectedFlags byte) mqttClient {
	// Devices have many addresses, and one would run out of ports.
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 1, byte(index))}, KeepAlive: -1}
	connection := must(dialer.Dial("tcp", *address))
	client := mqttClient{connection, bufio.NewReader(connection)}
	header := binary.BigEndian.AppendUint16([]byte{4, flags}, 600) // the version, and the keep-alive in seconds
	client.call(delimited(connect, mqttString("MQTT"), header, mqttString(fmt.Sprint("device", index))), connAck, expectedFlags, 0)
	return client
}

func (client mqttClient) receive(kind byte) []byte {
	if first := must(client.reader.ReadByte()); first != kind {
		log.Fatalf("received packet %#x instead of %#x", first, kind)
	}
	body := make([]byte, must(binary.ReadUvarint(client.reader)))
	must(io.ReadFull(client.reader, body))
	return body
}

func (client mqttClient) call(request []byte, kind byte, expected ...byte) {
	must(client.Write(request))
	if body := client.receive(kind); !bytes.Equal(body, expected) {
		log.Fatalf("packet %#x has the body %v instead of %v", kind, body, expected)
	}
}

func (client mqttClient) subscribe(filter string) {
	qos := []byte{1}
	client.call(delimited(subscribe, packetID, mqttString(filter), qos), subAck, slices.Concat(packetID, qos)...)
}

func mqttPublisher(index int, payload []byte) publisher {
	client := mqttConnect(index, cleanSession, sessionAbsent)
	packet := delimited(publishQos1, mqttString(fmt.Sprint("devices/", index)), packetID, payload)
	return func() { client.call(packet, pubAck, packetID...) }
}

func mqttConsumer() func() {
	client := mqttConnect(*connections, cleanSession, sessionAbsent)
	client.subscribe("devices/#")
	writer := bufio.NewWriter(client)
	return func() {
		body := client.receive(publishQos1)
		must(writer.Write(delimited(pubAck, body[2+binary.BigEndian.Uint16(body):][:2])))
		if client.reader.Buffered() == 0 {
			check(writer.Flush())
		}
	}
}

func residentBytes() int {
	var total, resident int
	must(fmt.Sscan(string(must(os.ReadFile(fmt.Sprintf("/proc/%d/statm", *pid)))), &total, &resident))
	return resident * os.Getpagesize()
}

// mqttIdle opens persistent sessions with one subscription each, cuts all connections, and resumes the sessions.
func mqttIdle() result {
	open := func(index int) mqttClient {
		client := mqttConnect(index, persistentSession, sessionAbsent)
		client.subscribe(fmt.Sprint("commands/", index))
		return client
	}
	// What a server allocates for its first client does not count.
	defer open(*connections).Close()
	before := residentBytes()
	clients := openAll(open)
	time.Sleep(*duration / 2)
	added, began := residentBytes()-before, time.Now()
	for _, client := range clients {
		check(client.Close())
	}
	openAll(func(index int) mqttClient { return mqttConnect(index, persistentSession, sessionPresent) })
	return result{ConnectionBytes: float64(added) / float64(len(clients)), ReconnectMs: time.Since(began).Seconds() * 1e3}
}
