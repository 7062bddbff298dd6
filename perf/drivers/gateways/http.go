package main

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"io"
	"log"
	"net/http"
)

// The Protocol Buffers tags of the length-delimited fields 1 and 2.
const field1, field2 = 1<<3 | 2, 2<<3 | 2

func post(client *http.Client, path, contentType string, body []byte) (*http.Response, []byte) {
	response := must(client.Post("http://"+*address+path, contentType, bytes.NewReader(body)))
	defer response.Body.Close()
	return response, must(io.ReadAll(response.Body))
}

// grpcPublisher does not decode the results. The caller compares the number of records in the topic instead.
func grpcPublisher(_ int, payload []byte) publisher {
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	client := &http.Client{Transport: &http.Transport{Protocols: &protocols}}
	request := append(delimited(field1, []byte(*target)), delimited(field2, delimited(field2, payload))...)
	frame := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(request))), request...)
	return func() {
		if response, _ := post(client, "/tailwater.v1.Records/Produce", "application/grpc", frame); response.Trailer.Get("grpc-status") != "0" {
			log.Fatal("Produce failed: ", response.Header, response.Trailer)
		}
	}
}

func graphqlPublisher(_ int, payload []byte) publisher {
	request := must(json.Marshal(map[string]any{
		"query":     "mutation($topic: String!, $value: String!) { produce(topic: $topic, records: [{value: {text: $value}}]) { offset } }",
		"variables": map[string]string{"topic": *target, "value": string(payload)},
	}))
	return func() {
		if _, body := post(http.DefaultClient, "/graphql", "application/json", request); !bytes.Contains(body, []byte(`"offset":`)) {
			log.Fatalf("produce failed: %s", body)
		}
	}
}
