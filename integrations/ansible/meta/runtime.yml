requires_ansible: ">=2.14.0"
action_groups:
  all: [host_maintenance, network, vm, vm_power, vm_snapshot, volume]
