// Bindings for version 2 of the redpanda_transform ABI. There is no need to change them.

package main

import (
	"encoding/binary"
	"fmt"
	"os"
	"unsafe"
)

// Header is a record header.
type Header struct{ Key, Value []byte }

// Record is a Kafka record, in which nil stands for null.
type Record struct {
	Key, Value []byte
	Headers    []Header
	// These are ignored when writing: a result has the timestamp of its input.
	Offset, TimestampMs int64
}

//go:wasmimport redpanda_transform check_abi_version_2
func checkVersion()

//go:wasmimport redpanda_transform read_batch_header
func readBatch(offset, count, _, _, _, _, _, _, _, _ unsafe.Pointer) int32

//go:wasmimport redpanda_transform read_next_record
func readRecord(attributes, timestamp, offset, buffer unsafe.Pointer, capacity int32) int32

//go:wasmimport redpanda_transform write_record_with_options
func writeRecord(record unsafe.Pointer, length int32, options unsafe.Pointer, optionsLength int32) int32

// Run calls transform for each record, and never returns.
func Run(transform func(Record) error) {
	checkVersion()
	var count int32
	unused := unsafe.Pointer(new(int64))
	for {
		size := readBatch(unused, unsafe.Pointer(&count), unused, unused, unused, unused, unused, unused, unused, unused)
		for ; count > 0; count-- {
			record, in := Record{}, make(decoder, size)
			readRecord(unused, unsafe.Pointer(&record.TimestampMs), unsafe.Pointer(&record.Offset), address(in), size)
			record.Key, record.Value = in.bytes(), in.bytes()
			for left := in.integer(); left > 0; left-- {
				record.Headers = append(record.Headers, Header{in.bytes(), in.bytes()})
			}
			if err := transform(record); err != nil {
				fmt.Fprintln(os.Stderr, err)
				os.Exit(1)
			}
		}
	}
}

// Write sends a record to the first output topic.
func Write(record Record) { write(record, nil) }

// WriteTo sends a record to one of the output topics.
func WriteTo(topic string, record Record) { write(record, appendBytes([]byte{1}, []byte(topic))) }

func write(record Record, options []byte) {
	out := binary.AppendVarint(appendBytes(appendBytes(nil, record.Key), record.Value), int64(len(record.Headers)))
	for _, header := range record.Headers {
		out = appendBytes(appendBytes(out, header.Key), header.Value)
	}
	writeRecord(address(out), int32(len(out)), address(options), int32(len(options)))
}

func address(bytes []byte) unsafe.Pointer { return unsafe.Pointer(unsafe.SliceData(bytes)) }

func appendBytes(out, bytes []byte) []byte {
	if bytes == nil {
		return binary.AppendVarint(out, -1)
	}
	return append(binary.AppendVarint(out, int64(len(bytes))), bytes...)
}

type decoder []byte

func (in *decoder) integer() int64 {
	value, length := binary.Varint(*in)
	*in = (*in)[length:]
	return value
}

func (in *decoder) bytes() (bytes []byte) {
	if length := in.integer(); length >= 0 {
		bytes, *in = (*in)[:length:length], (*in)[length:]
	}
	return bytes
}
