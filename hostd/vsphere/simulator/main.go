// The vSphere simulator for tests: govmomi's SOAP simulator, plus what it lacks.
//
// It listens on a free loopback port. Each line on standard input is a JSON command and gets one
// line in reply; src/simulator.rs sends them. The program ends with its standard input.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/url"
	"os"
	"sort"
	"sync"

	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25/types"
)

var (
	esxi     = flag.Bool("esxi", false, "simulate a standalone host instead of vCenter")
	user     = flag.String("user", "", "the only user")
	password = flag.String("password", "", "the user's password")
	root     = flag.String("dir", ".", "the directory of the datastores")
)

// Faults and Stats are described in src/simulator.rs.
type Faults struct {
	Throttle       int
	ReadDelayMs    int64 `json:"read_delay_ms"`
	BytesPerSecond int64 `json:"bytes_per_second"`
	HoldReads      bool  `json:"hold_reads"`
	Outage         bool
	DenyFiles      bool `json:"deny_files"`
	FailFiles      bool `json:"fail_files"`
	DenyPower      bool `json:"deny_power"`
	FreeLicence    bool `json:"free_licence"`
	LockFiles      bool `json:"lock_files"`
	NoLocks        bool `json:"no_locks"`
	IgnoreShutdown bool `json:"ignore_shutdown"`
	RejectLogins   bool `json:"reject_logins"`
}

type Stats struct {
	Connections  int      `json:"connections"`
	Logins       int      `json:"logins"`
	Sessions     int      `json:"sessions"`
	Calls        int      `json:"calls"`
	FileRequests int      `json:"file_requests"`
	FileBytes    int      `json:"file_bytes"`
	Methods      []string `json:"methods"`
}

type Command struct {
	Op     string
	ID     string
	On     bool
	VM     VMSpec
	Faults Faults
}

// One lock protects all variables of this program and the inventory.
var (
	lock     sync.Mutex
	faults   Faults
	stats    Stats
	called   = map[string]bool{}
	sessions = map[string]bool{}
)

func main() {
	flag.Parse()
	model := simulator.VPX()
	if *esxi {
		model = simulator.ESX()
	}
	model.Cluster, model.Machine, model.Datastore = 0, 0, 3
	// govmomi creates a temporary directory for each datastore.
	check(os.Setenv("TMPDIR", *root))
	check(model.Create())
	model.Service.Listen = &url.URL{User: url.UserPassword(*user, *password)}
	model.Service.RegisterSDK(simulator.Map)
	prepareInventory()
	renewCertificate()
	port := serve(model.Service)

	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var command Command
		err := input.Decode(&command)
		if err == io.EOF {
			return
		}
		check(err)
		lock.Lock()
		result, err := run(command, port)
		lock.Unlock()
		if err != nil {
			check(output.Encode(map[string]any{"error": err.Error()}))
		} else {
			check(output.Encode(map[string]any{"result": result}))
		}
	}
}

func run(command Command, port int) (any, error) {
	switch command.Op {
	case "port":
		return port, nil
	case "fingerprint":
		return fingerprint(), nil
	case "create":
		return create(command.VM)
	case "faults":
		faults = command.Faults
		if faults.Outage {
			closeConnections()
		}
		return nil, nil
	case "restart":
		if command.On {
			renewCertificate()
		}
		closeConnections()
		fallthrough
	case "expire":
		sessions = map[string]bool{}
		return nil, nil
	case "stats":
		stats.Sessions, stats.Methods = len(sessions), []string{}
		for method := range called {
			stats.Methods = append(stats.Methods, method)
		}
		sort.Strings(stats.Methods)
		return stats, nil
	}
	reference := types.ManagedObjectReference{Type: "VirtualMachine", Value: command.ID}
	vm, found := simulator.Map.Get(reference).(*Machine)
	if !found {
		return nil, fmt.Errorf("no VM has the ID %q", command.ID)
	}
	switch command.Op {
	case "power":
		vm.setPower(command.On)
	case "reconfigure":
		vm.touch()
	case "is_on":
		return vm.isOn(), nil
	default:
		return nil, fmt.Errorf("unknown command %q", command.Op)
	}
	return nil, nil
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
