// A worker that uses nats.go as any application does. tests/cluster/scenarios/ordering.rs describes its input and output.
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

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// handle ignores errors: a message whose answer is lost comes again.
func handle(message jetstream.Msg) {
	metadata := must(message.Metadata())
	report := func(step string) { fmt.Printf("go %d %s\n", metadata.Sequence.Stream, step) }
	report("begun")
	switch fate, _, _ := strings.Cut(string(message.Data()), " "); {
	case fate == "crash":
		report("failed")
		os.Exit(1)
	case fate == "retry" && metadata.NumDelivered == 1:
		report("failed")
		_ = message.Nak()
		return
	case fate == "slow":
		time.Sleep(200 * time.Millisecond)
	}
	report("done")
	_ = message.Ack()
}

func main() {
	js := must(jetstream.New(must(nats.Connect(os.Args[1]))))
	consumer := must(js.Consumer(context.Background(), "EVENTS", "workers"))
	must(consumer.Consume(handle))
	must(io.Copy(io.Discard, os.Stdin))
}
