// SOAP methods that govmomi's simulator lacks, or that faults change.

package main

import (
	"strconv"
	"time"

	"github.com/vmware/govmomi/simulator"
	"github.com/vmware/govmomi/vim25/methods"
	"github.com/vmware/govmomi/vim25/soap"
	"github.com/vmware/govmomi/vim25/types"
)

// Collector adds paging. Each session has its own.
type Collector struct {
	simulator.PropertyCollector
	rest   map[string]pages
	tokens int
}

type pages struct {
	objects []types.ObjectContent
	size    int
}

func (c *Collector) next(rest pages) types.RetrieveResult {
	if rest.size == 0 || len(rest.objects) <= rest.size {
		return types.RetrieveResult{Objects: rest.objects}
	}
	if c.rest == nil {
		c.rest = map[string]pages{}
	}
	c.tokens++
	token := strconv.Itoa(c.tokens)
	c.rest[token] = pages{rest.objects[rest.size:], rest.size}
	return types.RetrieveResult{Token: token, Objects: rest.objects[:rest.size]}
}

func (c *Collector) RetrievePropertiesEx(
	ctx *simulator.Context, request *types.RetrievePropertiesEx,
) soap.HasFault {
	body := c.PropertyCollector.RetrievePropertiesEx(ctx, request)
	if reply := body.(*methods.RetrievePropertiesExBody).Res; reply != nil {
		page := c.next(pages{reply.Returnval.Objects, int(request.Options.MaxObjects)})
		reply.Returnval = &page
		if len(page.Objects) == 0 {
			reply.Returnval = nil
		}
	}
	return body
}

func (c *Collector) ContinueRetrievePropertiesEx(
	request *types.ContinueRetrievePropertiesEx,
) soap.HasFault {
	body := &methods.ContinueRetrievePropertiesExBody{}
	if rest, found := c.rest[request.Token]; found {
		delete(c.rest, request.Token)
		body.Res = &types.ContinueRetrievePropertiesExResponse{Returnval: c.next(rest)}
	} else {
		body.Fault_ = simulator.Fault("", &types.InvalidArgument{InvalidProperty: "token"})
	}
	return body
}

// Machine adds faults, VMware Tools and the change version to a VM.
type Machine struct {
	simulator.VirtualMachine
	hasTools bool
}

func (vm *Machine) isOn() bool {
	return vm.Runtime.PowerState == types.VirtualMachinePowerStatePoweredOn
}

func (vm *Machine) touch() {
	vm.Config.ChangeVersion = time.Now().UTC().Format(time.RFC3339Nano)
}

func (vm *Machine) setPower(on bool) {
	vm.Runtime.PowerState = types.VirtualMachinePowerStatePoweredOff
	vm.Guest.ToolsRunningStatus = "guestToolsNotRunning"
	if on {
		vm.Runtime.PowerState = types.VirtualMachinePowerStatePoweredOn
		vm.touch()
		if vm.hasTools {
			vm.Guest.ToolsRunningStatus = "guestToolsRunning"
		}
	}
}

func (vm *Machine) refusal(privilege string) *soap.Fault {
	switch {
	case faults.FreeLicence:
		return simulator.Fault("The licence prohibits this operation.", &types.RestrictedVersion{})
	case faults.DenyPower:
		fault := &types.NoPermission{Object: vm.Self, PrivilegeId: privilege}
		return simulator.Fault("Permission denied.", fault)
	}
	return nil
}

func (vm *Machine) PowerOnVMTask(ctx *simulator.Context, r *types.PowerOnVM_Task) soap.HasFault {
	if fault := vm.refusal("VirtualMachine.Interact.PowerOn"); fault != nil {
		return &methods.PowerOnVM_TaskBody{Fault_: fault}
	}
	if faults.LockFiles {
		fail := func(*simulator.Task) (types.AnyType, types.BaseMethodFault) {
			file := types.FileFault{File: vm.Config.Files.VmPathName}
			return nil, &types.FileLocked{FileFault: file}
		}
		task := simulator.CreateTask(vm, "powerOn", fail).Run()
		return &methods.PowerOnVM_TaskBody{Res: &types.PowerOnVM_TaskResponse{Returnval: task}}
	}
	if !vm.isOn() {
		defer vm.setPower(true)
	}
	return vm.VirtualMachine.PowerOnVMTask(ctx, r)
}

func (vm *Machine) PowerOffVMTask(ctx *simulator.Context, r *types.PowerOffVM_Task) soap.HasFault {
	if fault := vm.refusal("VirtualMachine.Interact.PowerOff"); fault != nil {
		return &methods.PowerOffVM_TaskBody{Fault_: fault}
	}
	defer vm.setPower(false)
	return vm.VirtualMachine.PowerOffVMTask(ctx, r)
}

func (vm *Machine) ShutdownGuest(ctx *simulator.Context, r *types.ShutdownGuest) soap.HasFault {
	switch fault := vm.refusal("VirtualMachine.Interact.PowerOff"); {
	case fault != nil:
		return &methods.ShutdownGuestBody{Fault_: fault}
	case vm.isOn() && !vm.hasTools:
		return &methods.ShutdownGuestBody{Fault_: simulator.Fault("", &types.ToolsUnavailable{})}
	case vm.isOn() && faults.IgnoreShutdown:
		return &methods.ShutdownGuestBody{Res: &types.ShutdownGuestResponse{}}
	}
	defer vm.setPower(false)
	return vm.VirtualMachine.ShutdownGuest(ctx, r)
}
