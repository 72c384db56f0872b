// The worker that crates/server/docs/ordering.md shows.
package main

import (
	"context"
	"log"
	"os"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func bill(event jetstream.Msg) error {
	log.Println("billing", event.Subject())
	return nil
}

func main() {
	connection, err := nats.Connect(os.Getenv("NATS_URL"))
	if err != nil {
		log.Fatal(err)
	}
	js, _ := jetstream.New(connection)
	consumer, err := js.Consumer(context.Background(), "ORDERS", "billing")
	if err != nil {
		log.Fatal(err)
	}
	_, err = consumer.Consume(func(event jetstream.Msg) {
		if bill(event) != nil {
			_ = event.NakWithDelay(time.Second)
			return
		}
		_ = event.Ack()
	})
	if err != nil {
		log.Fatal(err)
	}
	select {}
}
