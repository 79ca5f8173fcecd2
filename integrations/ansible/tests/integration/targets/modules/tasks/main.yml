# Needs two hosts, a shared pool `nas`, a disk image `cloud` and a template `debian`.
- module_defaults:
    group/limiquantix.cluster.all:
      address: "{{ connection_settings.address }}"
      token: "{{ connection_settings.token }}"
      fingerprint: "{{ connection_settings.fingerprint }}"
  block:
    - include_tasks: change.yml
      loop_control: {loop_var: step}
      loop:
        - module: network
          options: {name: lan, uplink: eth0, vlan: 20}
          expect: {options: {vlan: 20}}
        - module: network
          options: {name: lan, vlan: 0, trunk: [all]}
          expect: {options: {trunk: [all]}}
        - module: network
          options: {name: lan, vlan: 30, trunk: []}
          expect: {options: {vlan: 30}}
        - module: volume
          options: {name: data, size: 8M, pool: nas}
          expect: {size: 8}
        - module: volume
          options: {name: data, size: 16MiB}
          expect: {size: 16}
        - module: vm
          options:
            name: web
            image: cloud
            pool: nas
            host: dev-1
            vcpus: 1
            vcpus_max: 2
            memory: 256M
            networks: [lan]
            cloud_init: {user_data: "#cloud-config\n{}\n", address: 192.0.2.10/24}
          expect: {phase: stopped, memory: 256}
        - module: vm_power
          options: {name: web, state: running}
          expect: {phase: running}
        - module: vm
          options: {name: web, vcpus: 2, tags: ["env:prod"], volumes: [data], networks: [lan, lan], disk_size: 16M}
          expect: {phase: running, vcpus: 2, tags: ["env:prod"]}
        - module: vm_snapshot
          options: {vm: web, name: first, description: one}
          expect: {description: one}
        - module: vm_snapshot
          options: {vm: web, name: first, description: two}
          expect: {description: two}
        - module: host_maintenance
          options: {name: dev-1}
        - module: host_maintenance
          options: {name: dev-1, state: absent}

    - limiquantix.cluster.vm_snapshot: {vm: web, name: first, state: reverted}
      register: reverted
    - limiquantix.cluster.volume: {name: data, size: 8M}
      register: shrunk
      ignore_errors: true
    - limiquantix.cluster.network: {name: lan, state: absent}
      register: in_use
      ignore_errors: true
    - assert:
        that:
          - reverted is changed
          - shrunk is failed and 'cannot shrink' in shrunk.msg
          - in_use is failed and in_use.code == 'in_use' and in_use is not changed

    - include_tasks: change.yml
      loop_control: {loop_var: step}
      loop:
        - module: vm_snapshot
          options: {vm: web, name: first, state: absent}
        - module: vm
          options: {name: web, memory: 512M, power: stopped}
          expect: {phase: stopped, memory: 512}
        - module: vm
          options: {name: web, state: absent}
        # The earlier VM's disk is kept, and does not block a new VM.
        - module: vm
          options: {name: web, disk_size: 8M, vcpus: 1, memory: 64M}
        - module: vm
          options: {name: web, state: absent, delete_volumes: true}
        - module: volume
          options: {name: web-boot, state: absent}
        - module: volume
          options: {name: data, state: absent}
        - module: volume
          options: {name: local, size: 8M, local: true, host: dev-2}
        - module: vm
          options: {name: clone, template: debian, volumes: [local], power: running}
          expect: {phase: running}
        - module: vm
          options: {name: clone, state: absent, delete_volumes: true}
        - module: network
          options: {name: lan, state: absent}
