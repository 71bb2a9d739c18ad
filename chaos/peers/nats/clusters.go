package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

const nodeCount = 3

// processes are the servers of one round, with their folder.
type processes struct {
	folder  string
	started []*exec.Cmd
}

func newProcesses() (*processes, error) {
	folder, err := os.MkdirTemp("", "unibus-beside-nats-")
	return &processes{folder: folder}, err
}

// command returns a command that sees none of the user's settings, and ends with this program.
func (p *processes) command(ctx context.Context, program string, arguments ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, program, arguments...)
	command.Env = []string{"HOME=" + p.folder}
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	return command
}

func (p *processes) start(command *exec.Cmd) error {
	err := command.Start()
	if err == nil {
		p.started = append(p.started, command)
	}
	return err
}

func (p *processes) stop() {
	for _, command := range p.started {
		command.Process.Signal(syscall.SIGTERM)
	}
	for _, command := range p.started {
		command.Wait()
	}
	os.RemoveAll(p.folder)
}

// unibusNodes is a cluster of `unibus-node dev`.
type unibusNodes struct {
	*processes
	ctl string
}

func startUnibus(p *processes, bin string) (unibusNodes, error) {
	nodes := unibusNodes{p, filepath.Join(bin, "unibusctl")}
	dev := p.command(context.Background(), filepath.Join(bin, "unibus-node"), "dev", "--json",
		"--dir", filepath.Join(p.folder, "dev"))
	var said strings.Builder
	dev.Stderr = &said
	output, err := dev.StdoutPipe()
	if err != nil {
		return nodes, err
	}
	if err := p.start(dev); err != nil {
		return nodes, err
	}
	if _, err := bufio.NewReader(output).ReadString('\n'); err != nil {
		return nodes, fmt.Errorf("start unibus: %v: %s", dev.Wait(), &said)
	}
	return nodes, nil
}

func (n unibusNodes) measure(ctx context.Context, r row, turn time.Duration) (float64, error) {
	line := fmt.Sprint("bench ", r.bench, " --json --size ", bodyBytes)
	if !strings.Contains(r.bench, "--count") {
		line += fmt.Sprintf(" --warmup %dms --for %dms", warmup.Milliseconds(), turn.Milliseconds())
	}
	command := n.command(ctx, n.ctl, strings.Fields(line)...)
	command.Stderr = os.Stderr
	output, err := command.Output()
	if err != nil {
		return 0, fmt.Errorf("unibusctl %s: %w", line, err)
	}

	var report struct {
		Messages   float64               `json:"messages_per_second"`
		Deliveries float64               `json:"deliveries_per_second"`
		Latency    struct{ P50 float64 } `json:"latency_us"`
	}
	err = json.Unmarshal(output, &report)
	if r.isLatency {
		return report.Latency.P50 / 1000, err
	}
	return max(report.Messages, report.Deliveries), err
}

// natsServers are the URLs of the servers n1, n2 and n3.
type natsServers []string

func startNATS(p *processes, program, syncInterval string) (natsServers, error) {
	addresses, err := freeAddresses(2 * nodeCount)
	if err != nil {
		return nil, err
	}
	routes := "nats://" + strings.Join(addresses[nodeCount:], ", nats://")
	settings := ""
	if syncInterval != "" {
		settings = ", sync_interval: " + syncInterval
	}

	var servers natsServers
	for n := range nodeCount {
		store := filepath.Join(p.folder, fmt.Sprint("nats", syncInterval, n+1))
		const form = "server_name: n%d\nlisten: %s\njetstream { store_dir: %q%s }\n" +
			"cluster { name: bench, listen: %q, routes: [%s] }\n"
		config := fmt.Appendf(nil, form, n+1, addresses[n], store, settings, addresses[nodeCount+n], routes)
		if err := os.WriteFile(store+".conf", config, 0o600); err != nil {
			return nil, err
		}
		if err := p.start(p.command(context.Background(), program, "-c", store+".conf")); err != nil {
			return nil, err
		}
		servers = append(servers, "nats://"+addresses[n])
	}
	return servers, nil
}

func (s natsServers) measure(ctx context.Context, r row, turn time.Duration) (float64, error) {
	load := &natsLoad{ctx: ctx, servers: s, turn: turn}
	defer load.close()
	return r.nats(load)
}

// freeAddresses returns different addresses of the loopback interface that are unused now.
func freeAddresses(count int) ([]string, error) {
	var addresses []string
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses, nil
}
