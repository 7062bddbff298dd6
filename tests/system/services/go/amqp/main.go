// Command amqp checks an AMQP 1.0 server with go-amqp: amqp URL QUEUE STREAM COUNT. Both addresses must be empty.
// It prints the messages per second that it has sent to the queue and received from it.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/Azure/go-amqp"
)

const inFlight = 1000

var ctx = context.Background()

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func body(number int) string { return fmt.Sprintf("%100d", number) }

func send(session *amqp.Session, address string, count int) {
	sender, receipts := must(session.NewSender(ctx, address, nil)), make(chan amqp.SendReceipt, inFlight)
	go func() {
		defer close(receipts)
		for number := range count {
			receipts <- must(sender.SendWithReceipt(ctx, amqp.NewMessage([]byte(body(number))), nil))
		}
	}()
	for receipt := range receipts {
		_ = must(receipt.Wait(ctx)).(*amqp.StateAccepted)
	}
	check(sender.Close(ctx))
}

func expect(receiver *amqp.Receiver, number int) *amqp.Message {
	message := must(receiver.Receive(ctx, nil))
	if string(message.GetData()) != body(number) {
		log.Panicf("expected message %d, received %q", number, message.GetData())
	}
	return message
}

func main() {
	queue, stream, count := os.Args[2], os.Args[3], must(strconv.Atoi(os.Args[4]))
	connection := must(amqp.Dial(ctx, os.Args[1], nil))
	session := must(connection.NewSession(ctx, nil))

	start := time.Now()
	send(session, queue, count)
	sent := time.Now()
	receiver := must(session.NewReceiver(ctx, queue, &amqp.ReceiverOptions{Credit: inFlight}))
	for number := range count {
		check(receiver.AcceptMessage(ctx, expect(receiver, number)))
	}
	check(receiver.Close(ctx))
	fmt.Printf("{\"sent\": %.0f, \"received\": %.0f}\n", float64(count)/sent.Sub(start).Seconds(), float64(count)/time.Since(sent).Seconds())

	send(session, queue, 1)
	receiver = must(session.NewReceiver(ctx, queue, nil))
	check(receiver.ModifyMessage(ctx, expect(receiver, 0), &amqp.ModifyMessageOptions{DeliveryFailed: true}))
	again := expect(receiver, 0)
	if again.Header.DeliveryCount != 1 {
		log.Panicf("the delivery count is %d", again.Header.DeliveryCount)
	}
	check(receiver.RejectMessage(ctx, again, nil))

	send(session, stream, 5)
	filter := amqp.NewLinkFilter("rabbitmq:stream-offset-spec", 0, uint64(3))
	receiver = must(session.NewReceiver(ctx, stream, &amqp.ReceiverOptions{Filters: []amqp.LinkFilter{filter}}))
	check(receiver.AcceptMessage(ctx, expect(receiver, 3)))
	expect(receiver, 4)
	check(session.Close(ctx))
	check(connection.Close())
}
