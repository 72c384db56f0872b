// Package testservice starts servers for the test files of nats.go: each is the binary that NATTERJACK_SERVER names, with
// a configuration and a folder of its own.
package testservice

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
)

// ready is how long a server may take to listen, and JetStream to answer.
const ready = 30 * time.Second

// Client starts servers.
type Client struct {
	// url is where tests send requests to stop and start servers.
	url string
}

// New gives one for the service at url.
func New(_ testing.TB, url string) *Client {
	return &Client{url}
}

// Close has nothing to close.
func (c *Client) Close(testing.TB) {}

// WaitForJetStream waits until JetStream answers.
func (c *Client) WaitForJetStream(t testing.TB, nc *nats.Conn) {
	t.Helper()
	js, err := nc.JetStream()
	for end := time.Now().Add(ready); err == nil && time.Now().Before(end); {
		if _, asked := js.AccountInfo(); asked == nil {
			return
		}
		time.Sleep(20 * time.Millisecond)
	}
	t.Fatal("JetStream does not answer")
}

// Server is one server.
type Server struct {
	URL, Name, ID, Cluster string
	Port                   int
	Ports                  map[string]int
	folder, cluster        string
	config                 config
	hasJetStream           bool
	command                *exec.Cmd
}

// Instance is what was started together.
type Instance struct {
	ID      string
	Servers []*Server
	TLS     *TLSMaterial
}

// CreateServer starts a server.
func (c *Client) CreateServer(t testing.TB, jetStream bool, options ...CreateOption) *Instance {
	t.Helper()
	server := newServer(t, jetStream)
	server.change(t, options)
	server.start(t)
	return newInstance(t, server)
}

// newInstance gives servers that were started, and what their clients need.
func newInstance(t testing.TB, servers ...*Server) *Instance {
	t.Helper()
	instance := &Instance{ID: servers[0].Name, Servers: servers}
	if encryption := servers[0].config.encryption; encryption != nil {
		material, err := encryption.material()
		if err != nil {
			t.Fatal(err)
		}
		instance.TLS = material
	}
	return instance
}

func newServer(t testing.TB, jetStream bool) *Server {
	t.Helper()
	port := freePort(t)
	name := fmt.Sprintf("S%d", port)
	return &Server{
		URL:          fmt.Sprintf("nats://localhost:%d", port),
		Name:         name,
		ID:           name,
		Port:         port,
		Ports:        map[string]int{"client": port},
		folder:       t.TempDir(),
		hasJetStream: jetStream,
	}
}

// probed counts the ports that freePort has tried. Programs that run at the same time begin in different places.
var probed atomic.Int64

// freePort gives a port that is free, as is the one behind it: servers of a cluster listen there as well. Both are below those
// that the system assigns for port 0, which another program could get before the server does.
func freePort(t testing.TB) int {
	t.Helper()
	for end := time.Now().Add(ready); time.Now().Before(end); {
		port := 10_000 + 2*((os.Getpid()*499+int(probed.Add(1)))%10_000)
		listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
		if err != nil {
			continue
		}
		next, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port+1))
		listener.Close()
		if err == nil {
			next.Close()
			return port
		}
	}
	t.Fatal("no free ports")
	return 0
}

// CreateCluster starts servers that know each other.
func (c *Client) CreateCluster(t testing.TB, size int, jetStream bool, options ...CreateOption) *Instance {
	t.Helper()
	var routes []string
	var servers []*Server
	for range size {
		server := newServer(t, jetStream)
		server.Cluster = "C"
		server.Ports["cluster"] = freePort(t)
		routes = append(routes, fmt.Sprintf("\"nats://127.0.0.1:%d\"", server.Ports["cluster"]))
		servers = append(servers, server)
	}
	for _, server := range servers {
		server.cluster = fmt.Sprintf("cluster {\n name: C\n listen: \"127.0.0.1:%d\"\n routes: [%s]\n}",
			server.Ports["cluster"], strings.Join(routes, ", "))
		server.change(t, options)
	}
	for _, server := range servers {
		server.start(t)
	}
	c.serve(t, servers)
	return newInstance(t, servers...)
}

// serve answers requests to stop and start one of servers, until the test ends.
func (c *Client) serve(t testing.TB, servers []*Server) {
	t.Helper()
	nc, err := nats.Connect(c.url)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(nc.Close)
	_, err = nc.Subscribe("tester.*.server", func(request *nats.Msg) {
		var wanted struct{ Name string }
		_ = json.Unmarshal(request.Data, &wanted)
		for _, server := range servers {
			if server.Name != wanted.Name {
				continue
			}
			server.stop()
			if request.Subject == "tester.start.server" {
				server.start(t)
			}
			_ = request.Respond(nil)
		}
	})
	if err == nil {
		err = nc.Flush()
	}
	if err != nil {
		t.Fatal(err)
	}
}

// change writes the configuration anew.
func (s *Server) change(t testing.TB, options []CreateOption) {
	t.Helper()
	for _, option := range options {
		option(&s.config)
	}
	lines := []string{
		fmt.Sprintf("listen: \"127.0.0.1:%d\"", s.Port), fmt.Sprintf("client_advertise: \"localhost:%d\"", s.Port), "server_name: " + s.Name,
	}
	if s.hasJetStream {
		store := filepath.Join(s.folder, "store")
		lines = append(lines, fmt.Sprintf("jetstream {\n store_dir: %q\n %s\n}", store, s.config.jetStream))
	}
	if s.config.encryption != nil {
		block, err := s.config.encryption.write(s.folder)
		if err != nil {
			t.Fatal(err)
		}
		lines = append(lines, block)
	}
	lines = append(lines, s.cluster, s.config.accounts, s.config.authorization, s.config.systemAccount, s.config.topLevel)
	lines = append(lines, s.config.leafNodes, s.config.webSocket, "")
	text := []byte(s.filled(t, strings.Join(lines, "\n")))
	if err := os.WriteFile(s.file(), text, 0o600); err != nil {
		t.Fatal(err)
	}
}

// filled puts ports and the names of files where a configuration leaves room for them.
func (s *Server) filled(t testing.TB, text string) string {
	t.Helper()
	for _, listener := range []string{"leafnode", "websocket"} {
		room := fmt.Sprintf("{{ .Ports.%s }}", listener)
		if !strings.Contains(text, room) {
			continue
		}
		if s.Ports[listener] == 0 {
			s.Ports[listener] = freePort(t)
		}
		port := fmt.Sprint(s.Ports[listener])
		text = strings.ReplaceAll(text, "port: "+room, "listen: \"127.0.0.1:"+port+"\"")
		text = strings.ReplaceAll(text, room, port)
	}
	text = strings.ReplaceAll(text, "{{ .TLS.CertFile }}", filepath.Join(s.folder, "server.pem"))
	return strings.ReplaceAll(text, "{{ .TLS.KeyFile }}", filepath.Join(s.folder, "server.key"))
}

func (s *Server) file() string {
	return filepath.Join(s.folder, "server.conf")
}

func (s *Server) start(t testing.TB) {
	t.Helper()
	log := filepath.Join(s.folder, "log")
	s.command = exec.Command(os.Getenv("NATTERJACK_SERVER"), "-c", s.file(), "-l", log)
	if err := s.command.Start(); err != nil {
		t.Fatal(err)
	}
	for end := time.Now().Add(ready); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		if conn, err := net.Dial("tcp", fmt.Sprintf("127.0.0.1:%d", s.Port)); err == nil {
			conn.Close()
			return
		}
	}
	said, _ := os.ReadFile(log)
	t.Fatalf("the server does not listen: %s", said)
}

func (s *Server) stop() {
	if s.command != nil {
		_ = s.command.Process.Signal(syscall.SIGTERM)
		_ = s.command.Wait()
		s.command = nil
	}
}

// Destroy ends all of it.
func (i *Instance) Destroy(testing.TB) {
	for _, server := range i.Servers {
		server.stop()
	}
}

// StopServer ends a server, which keeps what it stored.
func (i *Instance) StopServer(_ testing.TB, server *Server) {
	server.stop()
}

// StartServer starts it again.
func (i *Instance) StartServer(t testing.TB, server *Server) {
	t.Helper()
	server.start(t)
}

// UpdateServer changes its configuration, which is not in force before it is read again.
func (i *Instance) UpdateServer(t testing.TB, server *Server, options ...CreateOption) {
	t.Helper()
	server.change(t, options)
}

// ReloadServer has it read its configuration again, and waits until its log says so.
func (i *Instance) ReloadServer(t testing.TB, server *Server) {
	t.Helper()
	log := filepath.Join(server.folder, "log")
	said := func() int {
		text, _ := os.ReadFile(log)
		return strings.Count(string(text), "Reloaded server configuration")
	}
	before := said()
	if err := server.command.Process.Signal(syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	for end := time.Now().Add(ready); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		if said() > before {
			return
		}
	}
	t.Fatal("the configuration was not read again")
}
