package main

import (
	"bufio"
	"context"
	"log"
	"net"
	"sync"
	"time"

	"github.com/Azure/go-amqp"
)

const (
	linkCredit    = 1000
	flushInterval = time.Millisecond
)

// A bufferedConn combines writes. go-amqp makes a system call for each frame, which would limit the rate.
type bufferedConn struct {
	net.Conn
	mutex  sync.Mutex
	writer *bufio.Writer
}

func (connection *bufferedConn) Write(frame []byte) (int, error) {
	connection.mutex.Lock()
	defer connection.mutex.Unlock()
	if connection.writer.Buffered() == 0 {
		time.AfterFunc(flushInterval, connection.flush)
	}
	return connection.writer.Write(frame)
}

func (connection *bufferedConn) flush() {
	connection.mutex.Lock()
	defer connection.mutex.Unlock()
	check(connection.writer.Flush())
}

func amqpSession() *amqp.Session {
	socket := must(net.Dial("tcp", *address))
	if *depth > 1 {
		socket = &bufferedConn{Conn: socket, writer: bufio.NewWriterSize(socket, 64<<10)}
	}
	connection := must(amqp.NewConn(context.Background(), socket, &amqp.ConnOptions{SASLType: amqp.SASLTypeAnonymous()}))
	return must(connection.NewSession(context.Background(), nil))
}

func amqpPublisher(_ int, payload []byte) publisher {
	sender := must(amqpSession().NewSender(context.Background(), "/queues/"+*target, nil))
	message := &amqp.Message{Header: &amqp.MessageHeader{Durable: true, Priority: 4}, Data: [][]byte{payload}}
	receipts := make([]amqp.SendReceipt, *depth)
	return func() {
		for index := range receipts {
			receipts[index] = must(sender.SendWithReceipt(context.Background(), message, nil))
		}
		for _, receipt := range receipts {
			state := must(receipt.Wait(context.Background()))
			if _, isAccepted := state.(*amqp.StateAccepted); !isAccepted {
				log.Fatalf("the message was not accepted: %v", state)
			}
		}
	}
}

func amqpConsumer() func() {
	receiver := must(amqpSession().NewReceiver(context.Background(), "/queues/"+*target, &amqp.ReceiverOptions{Credit: linkCredit}))
	return func() {
		check(receiver.AcceptMessage(context.Background(), must(receiver.Receive(context.Background(), nil))))
	}
}
