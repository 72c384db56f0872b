// The pause probe of nats.go, with default options. tests/cluster/probes.rs describes its arguments and output.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	name     = "go"
	interval = 20 * time.Millisecond
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// write calls send with one number after the other. It waits for no answer, so a lost publish does not count as a consumer's pause.
func write(role string, send func(number []byte) error) {
	for number := 0; ; number++ {
		go func(number int) {
			if err := send([]byte(strconv.Itoa(number))); err != nil {
				fmt.Printf("%s failed %v\n", role, err)
			} else {
				fmt.Printf("%s %d\n", role, number)
			}
		}(number)
		time.Sleep(interval)
	}
}

func report(role string, acks bool) jetstream.MessageHandler {
	return func(message jetstream.Msg) {
		fmt.Printf("%s %s\n", role, message.Data())
		if acks {
			// A lost ack shows as a duplicate.
			_ = message.Ack()
		}
	}
}

func main() {
	ctx := context.Background()
	js := must(jetstream.New(must(nats.Connect(os.Args[1]))))
	must(must(js.Consumer(ctx, name, "pull")).Consume(report("pull", true)))
	must(must(js.PushConsumer(ctx, name, "push")).Consume(report("push", true)))
	must(must(js.OrderedConsumer(ctx, name, jetstream.OrderedConsumerConfig{})).Consume(report("ordered", false)))
	bucket := must(js.KeyValue(ctx, name))
	watcher := must(bucket.WatchAll(ctx))
	go func() {
		for entry := range watcher.Updates() {
			if entry != nil {
				fmt.Printf("watch %s\n", entry.Value())
			}
		}
	}()
	go write("publish", func(number []byte) error {
		_, err := js.Publish(ctx, name, number)
		return err
	})
	go write("put", func(number []byte) error {
		_, err := bucket.Put(ctx, "key", number)
		return err
	})
	must(io.Copy(io.Discard, os.Stdin))
}
