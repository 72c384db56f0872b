// Programs that turn monitoring data into metrics, unchanged: prometheus-nats-exporter reads the pages, nats-surveyor asks the
// system account. Each sees one server and a cluster, and finds at least what it finds on nats-server.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

var exporterCases = []namedCase{
	{"exporters_of_one_server", func(b *bench) { export(b, 1) }},
	{"exporters_of_a_cluster", func(b *bench) { export(b, 3) }},
}

// member is a server of a fleet, with the addresses it was told.
type member struct {
	client, monitor string
	process         *exec.Cmd
}

// probed counts the ports that freePorts has tried. Programs that run at the same time begin in different places.
var probed atomic.Int64

// freePorts finds ports that nobody listens on, below those that the system assigns for port 0: another program could get one
// of these before the server does.
func freePorts(count int) []int {
	ports := []int{}
	for range 20_000 {
		port := 10_000 + (os.Getpid()*499+int(probed.Add(1)))%20_000
		if listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port)); err == nil {
			listener.Close()
			ports = append(ports, port)
		}
		if len(ports) == count {
			return ports
		}
	}
	panic("no port is free")
}

// fleet starts servers that know each other, as one cluster if there are several.
func fleet(b *bench, binary string, size int) []member {
	folder := got(os.MkdirTemp(b.server.folder, "fleet-"))
	ports := freePorts(3 * size)
	routes := []string{}
	for at := range size {
		routes = append(routes, fmt.Sprintf("nats://127.0.0.1:%d", ports[3*at+2]))
	}
	members := []member{}
	for at := range size {
		own := ports[3*at : 3*at+3]
		text := fmt.Sprintf(`
			server_name: n%d, listen: "127.0.0.1:%d", http: "127.0.0.1:%d"
			jetstream { store_dir: "%s/%d", max_mem: 64MB, max_file: 256MB }
			accounts {
				A { jetstream: enabled, users: [ { user: a, password: a } ] }
				SYS { users: [ { user: s, password: s } ] }
			}
			system_account: SYS
		`, at, own[0], own[1], folder, at)
		if size > 1 {
			text += fmt.Sprintf(`cluster { name: C, listen: "127.0.0.1:%d", routes: [ %s ] }`, own[2], strings.Join(routes, ", "))
		}
		file := filepath.Join(folder, fmt.Sprintf("%d.conf", at))
		must(os.WriteFile(file, []byte(text), 0o600))
		process := exec.Command(binary, "-c", file, "-l", file+".log")
		must(process.Start())
		members = append(members, member{
			client:  fmt.Sprintf("nats://127.0.0.1:%d", own[0]),
			monitor: fmt.Sprintf("http://127.0.0.1:%d", own[1]),
			process: process,
		})
	}
	return members
}

func stop(processes ...*exec.Cmd) {
	for _, process := range processes {
		_ = process.Process.Kill()
		_ = process.Wait()
	}
}

// fillFleet makes a stream, a mirror, a stream with a source, and a consumer that has some messages behind it.
func fillFleet(b *bench, url string, size int) {
	var nc *nats.Conn
	eventually("a server", startLimit, func() (ok bool) {
		var err error
		nc, err = nats.Connect(url, nats.UserInfo("a", "a"))
		return err == nil
	})
	defer nc.Close()
	js := got(jetstream.New(nc))
	for _, config := range []jetstream.StreamConfig{
		{Name: "S", Subjects: []string{"s.*"}, Replicas: size, MaxMsgs: 1000},
		{Name: "M", Mirror: &jetstream.StreamSource{Name: "S"}, Replicas: size},
		{Name: "F", Sources: []*jetstream.StreamSource{{Name: "S"}}, Replicas: size},
	} {
		eventually("a stream", startLimit, func() bool {
			// Nobody answers before the servers have found each other.
			ctx, cancel := context.WithTimeout(b.ctx, 2*time.Second)
			defer cancel()
			_, err := js.CreateOrUpdateStream(ctx, config)
			return err == nil
		})
	}
	stream := got(js.Stream(b.ctx, "S"))
	config := jetstream.ConsumerConfig{Durable: "c", AckPolicy: jetstream.AckExplicitPolicy, Description: "a consumer"}
	consumer := got(stream.CreateConsumer(b.ctx, config))
	for n := range 10 {
		got(js.Publish(b.ctx, fmt.Sprintf("s.%d", n), []byte("x")))
	}
	for message := range got(consumer.Fetch(4)).Messages() {
		must(message.DoubleAck(b.ctx))
	}
	eventually("the copies", startLimit, func() bool {
		mirror, sourced := got(js.Stream(b.ctx, "M")), got(js.Stream(b.ctx, "F"))
		return got(mirror.Info(b.ctx)).State.Msgs == 10 && got(sourced.Info(b.ctx)).State.Msgs == 10
	})
}

// storedMessages is the number of messages in all streams of one server.
func storedMessages(monitor string) int {
	answer := got(http.Get(monitor + "/jsz"))
	defer answer.Body.Close()
	var page struct{ Messages int }
	must(json.NewDecoder(answer.Body).Decode(&page))
	return page.Messages
}

// figures are metrics by name and labels.
type figures map[string]float64

var sample = regexp.MustCompile(`^([a-zA-Z_:][a-zA-Z0-9_:]*)(\{.*\})? (\S+)$`)
var label = regexp.MustCompile(`([a-z_]+)="((?:[^"\\]|\\.)*)"`)

// scrape reads a page for Prometheus; nothing is there before the exporter listens.
func scrape(url string) figures {
	answer, err := http.Get(url)
	if err != nil {
		return nil
	}
	defer answer.Body.Close()
	found := figures{}
	if answer.StatusCode != http.StatusOK {
		return found
	}
	lines := bufio.NewScanner(answer.Body)
	lines.Buffer(nil, 1<<20)
	for lines.Scan() {
		if strings.HasPrefix(lines.Text(), "#") {
			continue
		}
		parts := sample.FindStringSubmatch(lines.Text())
		if parts == nil {
			panic(fmt.Errorf("not a metric: %q", lines.Text()))
		}
		labels := []string{}
		for _, pair := range label.FindAllStringSubmatch(parts[2], -1) {
			// An exporter knows the server by its address.
			if pair[1] != "server_id" {
				labels = append(labels, pair[0])
			}
		}
		slices.Sort(labels)
		found[parts[1]+"{"+strings.Join(labels, ",")+"}"] = got(strconv.ParseFloat(parts[3], 64))
	}
	_, _ = io.Copy(io.Discard, answer.Body)
	return found
}

// names are those of the metrics, without what the exporters say of themselves.
func (f figures) names() []string {
	names := []string{}
	for key := range f {
		name, _, _ := strings.Cut(key, "{")
		own := strings.HasPrefix(name, "go_") || strings.HasPrefix(name, "process_") || strings.HasPrefix(name, "promhttp_")
		if !own && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// hasLabel says whether any metric has this label with this value.
func (f figures) hasLabel(pair string) bool {
	for key := range f {
		if strings.Contains(key, pair) {
			return true
		}
	}
	return false
}

// missing are names that should be found. How often pages were asked for depends on when the exporter looks, and nobody but
// nats-server knows the size of its snapshots or has its semaphore for disk I/O.
func missing(wanted, found []string) []string {
	return slices.DeleteFunc(slices.Clone(wanted), func(name string) bool {
		isOwn := strings.Contains(name, "http_req_stats") || strings.HasSuffix(name, "meta_snapshot_pending_size") ||
			strings.Contains(name, "disk_io_wait_stats")
		return isOwn || slices.Contains(found, name)
	})
}

// exporter runs prometheus-nats-exporter with all it can ask for, until it has seen a consumer.
func exporter(monitor string) figures {
	port := strconv.Itoa(freePorts(1)[0])
	flags := strings.Fields("-a 127.0.0.1 -varz -connz_detailed -healthz -healthz_js_enabled_only -healthz_js_server_only " +
		"-gatewayz -leafz -routez -subz -accstatz -accountz -jsz=all -p " + port)
	process := exec.Command(os.Getenv("NATS_EXPORTER"), append(flags, monitor)...)
	must(process.Start())
	defer stop(process)
	var found figures
	eventually("the exporter", startLimit, func() bool {
		found = scrape("http://127.0.0.1:" + port + "/metrics")
		return slices.Contains(found.names(), "jetstream_stream_total_messages")
	})
	return found
}

// surveyor runs nats-surveyor until it has seen all servers.
func surveyor(client string, size int) figures {
	port := strconv.Itoa(freePorts(1)[0])
	flags := strings.Fields("--addr 127.0.0.1 --user s --password s --accounts --jsz all --raftz --gatewayz")
	process := exec.Command(os.Getenv("NATS_SURVEYOR"), append(flags, "--port", port, "--servers", client, "--count", strconv.Itoa(size))...)
	must(process.Start())
	defer stop(process)
	var found figures
	eventually("the surveyor", startLimit, func() bool {
		found = scrape("http://127.0.0.1:" + port + "/metrics")
		return found["nats_survey_surveyed_count{}"] == float64(size) && slices.Contains(found.names(), "nats_stream_total_messages")
	})
	return found
}

// seen is what both say about a fleet of this server: the exporter of the consumer's leader, and the surveyor.
type seen struct {
	exporter, surveyor, own figures
}

func look(b *bench, binary string, size int) seen {
	members := fleet(b, binary, size)
	defer func() {
		for _, member := range members {
			stop(member.process)
		}
	}()
	fillFleet(b, members[0].client, size)
	// A follower applies the last messages a little later, and its figures must not change between two scrapes.
	for _, member := range members {
		eventually("the replicas", startLimit, func() bool { return storedMessages(member.monitor) == 30 })
	}
	var found seen
	for _, member := range members {
		found.exporter = exporter(member.monitor)
		found.own = scrape(member.monitor + "/metrics?connz_detailed=true")
		// Every replica shows the consumer; the times of its last delivery and acknowledgement are with the one that serves it.
		if found.exporter.hasLabel(`is_consumer_leader="true"`) {
			break
		}
	}
	found.surveyor = surveyor(members[0].client, size)
	return found
}

func export(b *bench, size int) {
	found := look(b, os.Getenv("NATTERJACK_SERVER"), size)
	pending := 0.0
	for key, value := range found.exporter {
		if strings.HasPrefix(key, "jetstream_consumer_num_pending{") {
			pending = value
		}
	}
	same(6.0, pending)
	if peer := os.Getenv("NATS_PEER"); peer != "" {
		theirs := look(b, peer, size)
		same([]string{}, missing(theirs.exporter.names(), found.exporter.names()))
		same([]string{}, missing(theirs.surveyor.names(), found.surveyor.names()))
	}
	if len(found.own) == 0 {
		// nats-server has no such page.
		return
	}
	same([]string{}, missing(found.exporter.names(), found.own.names()))
	for key, value := range found.exporter {
		moves := strings.Contains(key, "last_") || strings.Contains(key, "active_duration")
		if strings.HasPrefix(key, "jetstream_") && !moves {
			same(fmt.Sprint(key, " ", value), fmt.Sprint(key, " ", found.own[key]))
		}
	}
}
