package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// probe runs a producer and a consumer with default settings. See tests/system/cluster/test_client_failover.py.
func probe(bootstrap, topic, intervalMs string) error {
	interval, err := time.ParseDuration(intervalMs + "ms")
	if err != nil {
		return err
	}
	seeds, ctx := kgo.SeedBrokers(strings.Split(bootstrap, ",")...), context.Background()
	producer, err := kgo.NewClient(seeds)
	if err != nil {
		return err
	}
	consumer, err := kgo.NewClient(seeds, kgo.ConsumeTopics(topic))
	if err != nil {
		return err
	}
	go func() {
		for {
			consumer.PollFetches(ctx).EachRecord(func(r *kgo.Record) { fmt.Printf("consumer %s\n", r.Value) })
		}
	}()
	for number := 0; ; number++ {
		value := fmt.Appendf(nil, "%d@%d", number, time.Now().UnixMilli())
		producer.Produce(ctx, &kgo.Record{Topic: topic, Value: value}, func(r *kgo.Record, err error) {
			exitOnError(err)
			fmt.Printf("producer %s\n", r.Value)
		})
		time.Sleep(interval)
	}
}
