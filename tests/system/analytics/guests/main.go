// A transform that uses Redpanda's SDK, and does what each record's key says.
package main

import (
	"fmt"
	"net"
	"os"
	"time"

	"github.com/redpanda-data/redpanda/src/transform-sdk/go/transform"
	"github.com/redpanda-data/redpanda/src/transform-sdk/go/transform/sr"
)

var kept []byte

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func apply(event transform.WriteEvent, out transform.RecordWriter) error {
	record := event.Record()
	switch text := string(record.Value); string(record.Key) {
	case "route":
		out.Write(record, transform.ToTopic(text))
	case "panic":
		out.Write(record)
		panic(text)
	case "loop":
		for {
			kept = nil
		}
	case "flood":
		for record.Value = make([]byte, 100_000); ; {
			out.Write(record)
		}
	case "allocate":
		kept = make([]byte, 1<<30)
	case "sleep":
		time.Sleep(time.Minute)
	case "log":
		for range 10_000 {
			os.Stdout.WriteString(text + "\n")
		}
	case "escape":
		_, file := os.ReadFile("/etc/passwd")
		_, socket := net.Dial("tcp", text)
		record.Value = fmt.Append(nil, file == nil, socket == nil, os.Getenv("PATH") != "")
	case "register":
		created := must(sr.NewClient().CreateSchema(text, sr.Schema{Schema: `"long"`, Type: sr.TypeAvro}))
		latest := must(sr.NewClient().LookupSchemaByVersion(text, -1))
		_, missing := sr.NewClient().LookupSchemaById(999999)
		record.Value = fmt.Appendf(nil, "%s %d %t", must(sr.NewClient().LookupSchemaById(created.ID)).Schema, latest.Version, missing != nil)
	}
	return out.Write(record)
}

func main() {
	transform.OnRecordWritten(apply)
}
