package main

import (
	"context"
	"fmt"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// sequence produces numbered records idempotently. Its behaviour and output are documented in
// tests/system/cluster/workload.py.
func sequence(bootstrap, topic, partitionCount, name string) error {
	count, err := strconv.Atoi(partitionCount)
	if err != nil {
		return err
	}
	seeds := strings.Split(bootstrap, ",")
	client, err := kgo.NewClient(kgo.SeedBrokers(seeds...), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.RequiredAcks(kgo.AllISRAcks()), kgo.ProduceRequestTimeout(3*time.Second),
		kgo.RequestTimeoutOverhead(2*time.Second), kgo.MetadataMinAge(250*time.Millisecond))
	if err != nil {
		return err
	}
	defer client.Close()
	report := func(r *kgo.Record, err error) {
		if err != nil {
			fmt.Println("E", err)
		} else {
			fmt.Printf("A %d %d %s\n", r.Partition, r.Offset, r.Value)
		}
	}
	stopping, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	for number := 0; stopping.Err() == nil; number++ {
		for partition := range int32(count) {
			value := fmt.Appendf(nil, "%s %d", name, number)
			client.Produce(context.Background(), &kgo.Record{Topic: topic, Partition: partition, Value: value}, report)
		}
		time.Sleep(200 * time.Millisecond)
	}
	return client.Flush(context.Background())
}
