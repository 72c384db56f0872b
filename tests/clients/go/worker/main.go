// Workers that use nats.go as any application does. tests/cluster/scenarios/ordering.rs describes their input and output.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	workers    = 2
	retryDelay = 50 * time.Millisecond
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func handle(message jetstream.Msg) error {
	metadata := must(message.Metadata())
	fate, _, _ := strings.Cut(string(message.Data()), " ")
	report := func(outcome string) { fmt.Printf("go %d %s\n", metadata.Sequence.Stream, outcome) }
	switch {
	case fate == "term":
		report("failed")
		return message.Term()
	case fate == "fail" || fate == "retry" && metadata.NumDelivered == 1:
		report("failed")
		return message.NakWithDelay(retryDelay)
	default:
		report("done")
		return message.Ack()
	}
}

func work(consumer jetstream.Consumer) {
	for {
		message, err := consumer.Next(jetstream.FetchMaxWait(time.Second))
		if err == nil {
			err = handle(message)
		}
		if err != nil {
			// A pull fails at once while the consumer has no leader.
			time.Sleep(retryDelay)
		}
	}
}

func main() {
	js := must(jetstream.New(must(nats.Connect(os.Args[1]))))
	for n := 0; n < workers; n++ {
		go work(must(js.Consumer(context.Background(), "EVENTS", "workers")))
	}
	must(io.Copy(io.Discard, os.Stdin))
}
