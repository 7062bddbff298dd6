// Command gateways is the load generator of `tailwater-perf gateways`. It prints its result as JSON.
//
// AMQP uses go-amqp, and gRPC and GraphQL use net/http. MQTT and Redis requests are encoded once, so that the generator
// leaves the CPUs to the server. Any error or negative acknowledgement ends the run.
package main

import (
	"bytes"
	"encoding/json"
	"flag"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	// The most messages by which publishers may be ahead of the consumer.
	backlogMax = 10_000
	// The most connections that are being opened at once.
	dialersMax = 256
	timeout    = 3 * time.Minute
)

var (
	workload    = flag.String("workload", "", "latency, publish, deliver or idle")
	protocol    = flag.String("protocol", "", "mqtt, amqp, redis, grpc or graphql")
	address     = flag.String("address", "", "the server's HOST:PORT")
	target      = flag.String("target", "", "the topic, stream or queue")
	connections = flag.Int("connections", 1, "the number of connections")
	depth       = flag.Int("depth", 1, "the messages that a connection sends before it waits; only for amqp and redis")
	size        = flag.Int("bytes", 100, "the size of a message")
	duration    = flag.Duration("duration", time.Second, "the time to measure, after a warm-up of half as long")
	pid         = flag.Int("pid", 0, "the server's process, whose memory the idle workload measures")
)

// A publisher sends `depth` messages and waits for their acknowledgements.
type publisher func()

var publishers = map[string]func(index int, payload []byte) publisher{
	"mqtt": mqttPublisher, "amqp": amqpPublisher, "redis": redisPublisher, "grpc": grpcPublisher, "graphql": graphqlPublisher,
}

// Each subscribes, and returns a function that receives and acknowledges one message.
var consumers = map[string]func() func(){"mqtt": mqttConsumer, "amqp": amqpConsumer}

type result struct {
	Acknowledged    int64   `json:"acknowledged"`
	LatenciesNs     []int64 `json:"latencies_ns,omitempty"`
	PerSecond       float64 `json:"per_second"`
	CPUs            float64 `json:"cpus"`
	ConnectionBytes float64 `json:"connection_bytes"`
	ReconnectMs     float64 `json:"reconnect_ms"`
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func openPublisher(index int) publisher {
	return publishers[*protocol](index, bytes.Repeat([]byte("x"), *size))
}

func openAll[T any](open func(index int) T) []T {
	opened := make([]T, *connections)
	var dialers sync.WaitGroup
	for first := range dialersMax {
		dialers.Go(func() {
			for index := first; index < len(opened); index += dialersMax {
				opened[index] = open(index)
			}
		})
	}
	dialers.Wait()
	return opened
}

func latency() (measured result) {
	publish := openPublisher(0)
	publish()
	start := time.Now().Add(*duration / 2)
	for began := time.Now(); began.Sub(start) < *duration; began = time.Now() {
		publish()
		measured.Acknowledged++
		if began.After(start) {
			measured.LatenciesNs = append(measured.LatenciesNs, int64(time.Since(began)))
		}
	}
	return measured
}

// throughput counts acknowledged messages, or with a consumer those that it has received.
func throughput(hasConsumer bool) result {
	var acknowledged, received atomic.Int64
	counted, backlog := &acknowledged, make(chan struct{}, backlogMax)
	if hasConsumer {
		counted = &received
		receive := consumers[*protocol]()
		go func() {
			for {
				receive()
				received.Add(1)
				<-backlog
			}
		}()
	}
	for _, publish := range openAll(openPublisher) {
		go func() {
			for {
				for count := 0; hasConsumer && count < *depth; count++ {
					backlog <- struct{}{}
				}
				publish()
				acknowledged.Add(int64(*depth))
			}
		}()
	}
	for counted.Load() == 0 {
		time.Sleep(10 * time.Millisecond)
	}
	time.Sleep(*duration / 2)
	began, countBefore, cpuBefore := time.Now(), counted.Load(), cpuSeconds()
	time.Sleep(*duration)
	seconds := time.Since(began).Seconds()
	return result{Acknowledged: acknowledged.Load(), PerSecond: float64(counted.Load()-countBefore) / seconds, CPUs: (cpuSeconds() - cpuBefore) / seconds}
}

func cpuSeconds() float64 {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Seconds()
}

func main() {
	flag.Parse()
	time.AfterFunc(2**duration+timeout, func() { log.Fatal("timed out") })
	var measured result
	switch *workload {
	case "latency":
		measured = latency()
	case "publish", "deliver":
		measured = throughput(*workload == "deliver")
	case "idle":
		measured = mqttIdle()
	default:
		log.Fatalf("unknown workload %q", *workload)
	}
	check(json.NewEncoder(os.Stdout).Encode(measured))
}
