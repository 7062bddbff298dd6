// franz-go's registry client. The protocol is described in ../registry_clients.py.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"

	"github.com/bufbuild/protocompile"
	"github.com/hamba/avro/v2"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/dynamicpb"
)

type job struct {
	Type      sr.SchemaType
	Topic     string
	Schema    string
	Reference struct{ Name, Subject, Schema string }
	Value     json.RawMessage
	Bytes     []byte
}

type result struct {
	Bytes  []byte          `json:"bytes,omitempty"`
	Value  json.RawMessage `json:"value,omitempty"`
	Status int             `json:"status,omitempty"`
	Error  string          `json:"error,omitempty"`
}

type address struct {
	City string `avro:"city" json:"city"`
}

type order struct {
	ID      int     `avro:"id" json:"id"`
	Address address `avro:"address" json:"address"`
	Note    string  `avro:"note" json:"note,omitempty"`
}

var (
	ctx    = context.Background()
	header sr.ConfluentHeader
)

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

// fetch returns the texts that the registry has for an id: the schema under the name "main", and its references.
func fetch(client *sr.Client, id int) map[string]string {
	schema := must(client.SchemaByID(ctx, id))
	texts := map[string]string{"main": schema.Schema}
	for _, each := range schema.References {
		texts[each.Name] = must(client.SchemaByVersion(ctx, each.Subject, each.Version)).Schema.Schema
	}
	return texts
}

func avroSchema(texts map[string]string) avro.Schema {
	cache := &avro.SchemaCache{}
	must(avro.ParseWithCache(texts["shop.Address"], "", cache))
	return must(avro.ParseWithCache(texts["main"], "", cache))
}

func protobufMessage(texts map[string]string, index int) *dynamicpb.Message {
	sources := &protocompile.SourceResolver{Accessor: protocompile.SourceAccessorFromMap(texts)}
	compiler := protocompile.Compiler{Resolver: protocompile.WithStandardImports(sources)}
	return dynamicpb.NewMessage(must(compiler.Compile(ctx, "main"))[0].Messages().Get(index))
}

func write(client *sr.Client, job job) result {
	target := must(client.CreateSchema(ctx, job.Reference.Subject, sr.Schema{Type: job.Type, Schema: job.Reference.Schema}))
	references := []sr.SchemaReference{{Name: job.Reference.Name, Subject: target.Subject, Version: target.Version}}
	created, err := client.CreateSchema(ctx, job.Topic+"-value", sr.Schema{Type: job.Type, Schema: job.Schema, References: references})
	if rejected, ok := errors.AsType[*sr.ResponseError](err); ok {
		return result{Status: rejected.StatusCode, Error: rejected.Error()}
	}
	check(err)
	texts, payload, indexes := fetch(client, created.ID), []byte(job.Value), []int(nil)
	switch job.Type {
	case sr.TypeAvro:
		var value order
		check(json.Unmarshal(job.Value, &value))
		payload = must(avro.Marshal(avroSchema(texts), value))
	case sr.TypeProtobuf:
		indexes = []int{1}
		message := protobufMessage(texts, 1)
		check(protojson.Unmarshal(job.Value, message))
		payload = must(proto.Marshal(message))
	}
	return result{Bytes: append(must(header.AppendEncode(nil, created.ID, indexes)), payload...)}
}

func read(client *sr.Client, job job) result {
	id, payload, err := header.DecodeID(job.Bytes)
	check(err)
	texts := fetch(client, id)
	switch job.Type {
	case sr.TypeAvro:
		var value order
		check(avro.Unmarshal(avroSchema(texts), payload, &value))
		payload = must(json.Marshal(value))
	case sr.TypeProtobuf:
		indexes, rest, err := header.DecodeIndex(payload, 1)
		check(err)
		message := protobufMessage(texts, indexes[0])
		check(proto.Unmarshal(rest, message))
		payload = must(protojson.Marshal(message))
	}
	return result{Value: payload}
}

func main() {
	var input struct {
		URL  string
		Jobs []job
	}
	check(json.NewDecoder(os.Stdin).Decode(&input))
	client := must(sr.NewClient(sr.URLs(input.URL)))
	var results []result
	for _, job := range input.Jobs {
		if job.Bytes == nil {
			results = append(results, write(client, job))
		} else {
			results = append(results, read(client, job))
		}
	}
	check(json.NewEncoder(os.Stdout).Encode(results))
}
