// Creates VMs from their descriptions, with their files.

package main

import (
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path"
	"strings"
	"time"

	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25/mo"
	"github.com/vmware/govmomi/vim25/types"
)

// VMSpec, DiskSpec and NICSpec are described in src/simulator.rs.
type VMSpec struct {
	Name, Folder, Controller string
	GuestID                  string `json:"guest_id"`
	CPUs                     int32
	MemoryMiB                int32 `json:"memory_mib"`
	EFI, TPM, Passthrough    bool
	SecureBoot               bool     `json:"secure_boot"`
	PoweredOn                bool     `json:"powered_on"`
	NoTools                  bool     `json:"no_tools"`
	BootOrder                []string `json:"boot_order"`
	Disks                    []DiskSpec
	NICs                     []NICSpec
	Snapshots                []string
}

type DiskSpec struct {
	Datastore, Raw         string
	Capacity               int64
	Chain                  []string
	RDM, Encrypted, Shared bool
}

type NICSpec struct{ Kind, MAC, Network string }

const (
	firstDatastore = "LocalDS_0"
	controllerKey  = 1000
	firstDiskKey   = 2000
	firstNICKey    = 4000
)

var (
	datacenter *simulator.Datacenter
	datastores = map[string]*simulator.Datastore{}
	portGroups = map[string]string{}
	folders    = map[string]*simulator.Folder{}
	host       types.ManagedObjectReference
	// The VM of each directory, as DATASTORE/DIRECTORY.
	owners  = map[string]*Machine{}
	created int
	escape  = strings.NewReplacer("%", "%25", "/", "%2f", `\`, "%5c").Replace
)

func prepareInventory() {
	datacenter = simulator.Map.Any("Datacenter").(*simulator.Datacenter)
	host = simulator.Map.Any("HostSystem").Reference()
	folders[""] = simulator.Map.Get(datacenter.VmFolder).(*simulator.Folder)
	for _, entity := range simulator.Map.All("Datastore") {
		datastore := entity.(*simulator.Datastore)
		datastore.Summary.Type = "VMFS"
		datastores[datastore.Name] = datastore
	}
	datastores["LocalDS_2"].Summary.Type = "vsan"
	for _, entity := range simulator.Map.All("DistributedVirtualPortgroup") {
		group := entity.(*simulator.DistributedVirtualPortgroup)
		portGroups[group.Name] = group.Key
	}
	instance := types.ManagedObjectReference{Type: "ServiceInstance", Value: "ServiceInstance"}
	collector := &Collector{}
	collector.Self = simulator.Map.Get(instance).(*simulator.ServiceInstance).Content.PropertyCollector
	simulator.Map.Put(collector)
}

// adopt registers an entity whose reference has a type but no value yet.
func adopt(parent *simulator.Folder, child mo.Entity, prefix string) {
	created++
	child.Entity().Self.Value = fmt.Sprintf("%s-%d", prefix, 1000+created)
	parent.ChildEntity = append(parent.ChildEntity, child.Reference())
	simulator.Map.PutEntity(parent, child)
}

func folder(name string) *simulator.Folder {
	if folders[name] == nil {
		above, last := path.Split(name)
		child := &simulator.Folder{}
		child.Self.Type, child.Name = "Folder", escape(last)
		adopt(folder(strings.TrimSuffix(above, "/")), child, "group")
		folders[name] = child
	}
	return folders[name]
}

func create(spec VMSpec) (string, error) {
	directory := escape(spec.Name)
	for n := 1; owners[path.Join(firstDatastore, directory)] != nil; n++ {
		directory = fmt.Sprintf("%s_%d", escape(spec.Name), n)
	}
	vm := &Machine{hasTools: !spec.NoTools}
	devices, err := hardware(spec, directory)
	if err != nil {
		return "", err
	}
	order, err := bootOrder(spec.BootOrder)
	if err != nil {
		return "", err
	}
	vmx := path.Join(directory, escape(spec.Name)+".vmx")
	text := fmt.Sprintf(".encoding = \"UTF-8\"\ndisplayName = %q\n", spec.Name)
	if err := write(path.Join(*root, firstDatastore, vmx), text); err != nil {
		return "", err
	}
	vm.Self.Type, vm.Name = "VirtualMachine", escape(spec.Name)
	vm.Guest = &types.GuestInfo{}
	vm.Runtime.Host = &host
	vm.Runtime.ConnectionState = types.VirtualMachineConnectionStateConnected
	vm.Config = &types.VirtualMachineConfigInfo{
		Name:         vm.Name,
		GuestId:      spec.GuestID,
		Uuid:         fmt.Sprintf("42000000-0000-4000-8000-%012x", created+1),
		InstanceUuid: fmt.Sprintf("50000000-0000-4000-8000-%012x", created+1),
		Firmware:     map[bool]string{false: "bios", true: "efi"}[spec.EFI],
		Files:        types.VirtualMachineFileInfo{VmPathName: "[" + firstDatastore + "] " + vmx},
		BootOptions: &types.VirtualMachineBootOptions{
			EfiSecureBootEnabled: &spec.SecureBoot, BootOrder: order,
		},
		Hardware: types.VirtualHardware{
			NumCPU: spec.CPUs, NumCoresPerSocket: 1, MemoryMB: spec.MemoryMiB, Device: devices,
		},
	}
	vm.touch()
	vm.setPower(spec.PoweredOn)
	adopt(folder(spec.Folder), vm, "vm")
	addSnapshots(vm, spec.Snapshots)
	for name := range datastores {
		owners[path.Join(name, directory)] = vm
	}
	return vm.Self.Value, nil
}

func addSnapshots(vm *Machine, names []string) {
	if len(names) == 0 {
		return
	}
	vm.Snapshot = &types.VirtualMachineSnapshotInfo{}
	list := &vm.Snapshot.RootSnapshotList
	for n, name := range names {
		id := fmt.Sprintf("snapshot-%s-%d", vm.Self.Value, n)
		reference := types.ManagedObjectReference{Type: "VirtualMachineSnapshot", Value: id}
		*list = []types.VirtualMachineSnapshotTree{{
			Snapshot: reference, Vm: vm.Self, Name: escape(name), CreateTime: time.Now().UTC(),
			State: types.VirtualMachinePowerStatePoweredOff,
		}}
		vm.Snapshot.CurrentSnapshot = &reference
		list = &(*list)[0].ChildSnapshotList
	}
}

func bootOrder(names []string) ([]types.BaseVirtualMachineBootOptionsBootableDevice, error) {
	var order []types.BaseVirtualMachineBootOptionsBootableDevice
	for _, name := range names {
		var n int32
		if name == "cdrom" {
			order = append(order, &types.VirtualMachineBootOptionsBootableCdromDevice{})
		} else if _, err := fmt.Sscanf(name, "disk%d", &n); err == nil {
			order = append(order,
				&types.VirtualMachineBootOptionsBootableDiskDevice{DeviceKey: firstDiskKey + n})
		} else if _, err := fmt.Sscanf(name, "nic%d", &n); err == nil {
			order = append(order,
				&types.VirtualMachineBootOptionsBootableEthernetDevice{DeviceKey: firstNICKey + n})
		} else {
			return nil, fmt.Errorf("unknown boot device %q", name)
		}
	}
	return order, nil
}

func hardware(spec VMSpec, directory string) ([]types.BaseVirtualDevice, error) {
	var devices []types.BaseVirtualDevice
	add := func(device types.BaseVirtualDevice, key int, label string) *types.VirtualDevice {
		devices = append(devices, device)
		base := device.GetVirtualDevice()
		base.Key, base.DeviceInfo = int32(key), &types.Description{Label: label}
		return base
	}
	add(&types.VirtualIDEController{}, 200, "IDE 0")
	add(&types.VirtualIDEController{VirtualController: types.VirtualController{BusNumber: 1}},
		201, "IDE 1")
	add(&types.VirtualMachineVideoCard{}, 500, "Video card")
	scsi := types.VirtualSCSIController{SharedBus: types.VirtualSCSISharingNoSharing}
	controller := map[string]types.BaseVirtualDevice{
		"pvscsi":       &types.ParaVirtualSCSIController{VirtualSCSIController: scsi},
		"lsilogic":     &types.VirtualLsiLogicController{VirtualSCSIController: scsi},
		"lsilogic-sas": &types.VirtualLsiLogicSASController{VirtualSCSIController: scsi},
		"sata":         &types.VirtualAHCIController{},
		"nvme":         &types.VirtualNVMEController{},
	}[spec.Controller]
	if controller != nil {
		add(controller, controllerKey, "Controller 0")
	} else if spec.Controller != "ide" {
		return nil, fmt.Errorf("unknown controller %q", spec.Controller)
	}
	for n, diskSpec := range spec.Disks {
		name := escape(spec.Name)
		if n > 0 {
			name = fmt.Sprintf("%s_%d", name, n)
		}
		disk, err := createDisk(diskSpec, directory, name)
		if err != nil {
			return nil, err
		}
		key, unit := int32(controllerKey), int32(n)
		if _, isSCSI := controller.(types.BaseVirtualSCSIController); isSCSI && n >= 7 {
			unit++ // The controller itself is unit 7.
		} else if controller == nil {
			key, unit = int32(200+n/2), int32(n%2)
		}
		device := add(disk, firstDiskKey+n, fmt.Sprintf("Hard disk %d", n+1))
		device.ControllerKey, device.UnitNumber = key, &unit
	}
	for n, nic := range spec.NICs {
		card := map[string]types.BaseVirtualEthernetCard{
			"vmxnet3": &types.VirtualVmxnet3{},
			"e1000":   &types.VirtualE1000{},
			"e1000e":  &types.VirtualE1000e{},
		}[nic.Kind]
		if card == nil {
			return nil, fmt.Errorf("unknown network adapter %q", nic.Kind)
		}
		card.GetVirtualEthernetCard().MacAddress = nic.MAC
		label := fmt.Sprintf("Network adapter %d", n+1)
		device := add(card.(types.BaseVirtualDevice), firstNICKey+n, label)
		device.Connectable = &types.VirtualDeviceConnectInfo{StartConnected: true}
		if key, found := portGroups[nic.Network]; found {
			device.Backing = &types.VirtualEthernetCardDistributedVirtualPortBackingInfo{
				Port: types.DistributedVirtualSwitchPortConnection{PortgroupKey: key},
			}
		} else {
			backing := &types.VirtualEthernetCardNetworkBackingInfo{}
			backing.DeviceName = escape(nic.Network)
			device.Backing = backing
		}
	}
	if spec.TPM {
		add(&types.VirtualTPM{}, 11000, "Virtual TPM")
	}
	if spec.Passthrough {
		add(&types.VirtualPCIPassthrough{}, 13000, "PCI device 0")
	}
	return devices, nil
}

func createDisk(spec DiskSpec, directory, name string) (*types.VirtualDisk, error) {
	if spec.Datastore == "" {
		spec.Datastore = firstDatastore
	}
	datastore := datastores[spec.Datastore]
	if datastore == nil {
		return nil, fmt.Errorf("unknown datastore %q", spec.Datastore)
	}
	if len(spec.Chain) == 0 {
		spec.Chain = []string{name + ".vmdk"}
		if err := createFlat(&spec, path.Join(*root, spec.Datastore, directory), name); err != nil {
			return nil, err
		}
	}
	if spec.Capacity <= 0 || spec.Capacity%512 != 0 {
		return nil, errors.New("a disk's capacity must be a positive multiple of 512")
	}
	var top *types.VirtualDiskFlatVer2BackingInfo
	for n := len(spec.Chain) - 1; n >= 0; n-- {
		top = &types.VirtualDiskFlatVer2BackingInfo{
			DiskMode: "persistent", ThinProvisioned: types.NewBool(true), Parent: top,
			Sharing: map[bool]string{false: "sharingNone", true: "sharingMultiWriter"}[spec.Shared],
		}
		top.FileName = fmt.Sprintf("[%s] %s/%s", spec.Datastore, directory, spec.Chain[n])
		top.Datastore = &datastore.Self
		if spec.Encrypted {
			top.KeyId = &types.CryptoKeyId{KeyId: "key"}
		}
	}
	disk := &types.VirtualDisk{CapacityInKB: spec.Capacity / 1024, CapacityInBytes: spec.Capacity}
	disk.Backing = top
	if spec.RDM {
		disk.Backing = &types.VirtualDiskRawDiskMappingVer1BackingInfo{
			VirtualDeviceFileBackingInfo: top.VirtualDeviceFileBackingInfo,
			CompatibilityMode:            "physicalMode",
		}
	}
	return disk, nil
}

const descriptor = `# Disk DescriptorFile
version=1
encoding="UTF-8"
CID=%08x
parentCID=ffffffff
createType="vmfs"

# Extent description
RW %d VMFS "%s-flat.vmdk"

# The Disk Data Base
#DDB

ddb.adapterType = "lsilogic"
ddb.thinProvisioned = "1"
ddb.virtualHWVersion = "13"
`

func createFlat(spec *DiskSpec, directory, name string) error {
	flat := path.Join(directory, name+"-flat.vmdk")
	if err := os.MkdirAll(directory, 0o755); err != nil {
		return err
	}
	if spec.Raw == "" {
		if err := write(flat, ""); err != nil {
			return err
		}
		if err := os.Truncate(flat, spec.Capacity); err != nil {
			return err
		}
	} else {
		info, err := os.Stat(spec.Raw)
		if err != nil {
			return err
		}
		if spec.Capacity == 0 {
			spec.Capacity = info.Size()
		}
		// A hard link cannot cross file systems.
		if os.Link(spec.Raw, flat) != nil {
			if err := os.Symlink(spec.Raw, flat); err != nil {
				return err
			}
		}
	}
	text := fmt.Sprintf(descriptor, crc32.ChecksumIEEE([]byte(name)), spec.Capacity/512, name)
	return write(path.Join(directory, name+".vmdk"), text)
}

func write(file, text string) error {
	if err := os.MkdirAll(path.Dir(file), 0o755); err != nil {
		return err
	}
	return os.WriteFile(file, []byte(text), 0o644)
}
