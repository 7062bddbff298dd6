package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	partitions = 3
	each       = 20
)

// values returns the values that the transactions named by words write to each partition.
func values(words ...string) (all []string) {
	for _, word := range words {
		for i := range each {
			all = append(all, fmt.Sprintf("%s %d", word, i))
		}
	}
	return all
}

func write(ctx context.Context, to interface {
	ProduceSync(context.Context, ...*kgo.Record) kgo.ProduceResults
}, topic, word string) error {
	var all []*kgo.Record
	for partition := range int32(partitions) {
		for _, value := range values(word) {
			all = append(all, &kgo.Record{Topic: topic, Partition: partition, Value: []byte(value)})
		}
	}
	return to.ProduceSync(ctx, all...).FirstErr()
}

func compare(ctx context.Context, bootstrap, topic string, level kgo.IsolationLevel, words ...string) error {
	from := map[int32]kgo.Offset{}
	for partition := range int32(partitions) {
		from[partition] = kgo.NewOffset().AtStart()
	}
	client, err := kgo.NewClient(kgo.SeedBrokers(bootstrap), kgo.FetchIsolationLevel(level),
		kgo.FetchMaxWait(100*time.Millisecond), kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: from}))
	if err != nil {
		return err
	}
	defer client.Close()
	want, got := values(words...), make([][]string, partitions)
	for slices.ContainsFunc(got, func(one []string) bool { return len(one) < len(want) }) {
		fetches := client.PollFetches(ctx)
		if err := fetches.Err0(); err != nil {
			return fmt.Errorf("%v after %v", err, got)
		}
		for _, r := range fetches.Records() {
			got[r.Partition] = append(got[r.Partition], string(r.Value))
		}
	}
	for _, one := range got {
		if !slices.Equal(one, want) {
			return fmt.Errorf("%v, not %v", one, want)
		}
	}
	return nil
}

// session checks that a group transact session re-reads its input after an abort, and commits its offsets on commit.
func session(ctx context.Context, bootstrap, from, to string) error {
	member, err := kgo.NewGroupTransactSession(kgo.SeedBrokers(bootstrap), kgo.TransactionalID(to),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ConsumerGroup(to), kgo.ConsumeTopics(from),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()), kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.RequireStableFetchOffsets(), kgo.FetchMaxWait(100*time.Millisecond))
	if err != nil {
		return err
	}
	defer member.Close()
	for _, word := range []string{"dropped", "kept"} {
		if err := member.Begin(); err != nil {
			return err
		}
		for count := 0; count < each; {
			fetches := member.PollFetches(ctx)
			if err := fetches.Err0(); err != nil {
				return fmt.Errorf("%s: %v after %d records", word, err, count)
			}
			count += fetches.NumRecords()
		}
		if err := write(ctx, member, to, word); err != nil {
			return fmt.Errorf("%s: %w", word, err)
		}
		committed, err := member.End(ctx, word == "kept")
		if err != nil || committed != (word == "kept") {
			return fmt.Errorf("%s ended: committed %v, %v", word, committed, err)
		}
	}
	return nil
}

// fencing starts a second producer while the first has an open transaction, and expects the first to be fenced.
func fencing(ctx context.Context, bootstrap, topic string) error {
	open := func() (*kgo.Client, error) {
		return kgo.NewClient(kgo.SeedBrokers(bootstrap), kgo.TransactionalID(topic),
			kgo.RecordPartitioner(kgo.ManualPartitioner()))
	}
	first, err := open()
	if err != nil {
		return err
	}
	defer first.Close()
	second, err := open()
	if err != nil {
		return err
	}
	defer second.Close()
	if err := errors.Join(first.BeginTransaction(), write(ctx, first, topic, "late")); err != nil {
		return err
	}
	// Kafka returns CONCURRENT_TRANSACTIONS while aborting the first producer's transaction; franz-go does not retry.
	err = second.BeginTransaction()
	for errors.Is(err, kerr.ConcurrentTransactions) && ctx.Err() == nil {
		err = second.BeginTransaction()
	}
	if err := errors.Join(err, write(ctx, second, topic, "last")); err != nil {
		return fmt.Errorf("the second producer: %w", err)
	}
	fenced := first.EndTransaction(ctx, kgo.TryCommit)
	if !errors.Is(fenced, kerr.ProducerFenced) && !errors.Is(fenced, kerr.InvalidProducerEpoch) {
		return fmt.Errorf("the first producer was not fenced: %v", fenced)
	}
	return second.EndTransaction(ctx, kgo.TryCommit)
}

func transactions(bootstrap, run string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 40*time.Second)
	defer cancel()
	topic, from := run+"-franz-transactions", run+"-franz-input"
	plain, err := kgo.NewClient(kgo.SeedBrokers(bootstrap), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	if err != nil {
		return err
	}
	defer plain.Close()
	admin := kadm.NewClient(plain)
	if _, err := admin.CreateTopics(ctx, partitions, -1, nil, topic, from); err != nil {
		return err
	}
	for _, value := range values("input") {
		if err := plain.ProduceSync(ctx, &kgo.Record{Topic: from, Value: []byte(value)}).FirstErr(); err != nil {
			return err
		}
	}
	if err := session(ctx, bootstrap, from, topic); err != nil {
		return err
	}
	if err := compare(ctx, bootstrap, topic, kgo.ReadCommitted(), "kept"); err != nil {
		return fmt.Errorf("read_committed: %w", err)
	}
	if err := compare(ctx, bootstrap, topic, kgo.ReadUncommitted(), "dropped", "kept"); err != nil {
		return fmt.Errorf("read_uncommitted: %w", err)
	}
	offsets, err := admin.FetchOffsets(ctx, topic)
	if err != nil {
		return err
	}
	if at, _ := offsets.Lookup(from, 0); at.At != each {
		return fmt.Errorf("committed offset is %d, expected %d", at.At, each)
	}
	if err := fencing(ctx, bootstrap, topic); err != nil {
		return err
	}
	return compare(ctx, bootstrap, topic, kgo.ReadCommitted(), "kept", "last")
}
