data "limiquantix_pool" "nas" { name = "nas" }
data "limiquantix_image" "cloud" { name = "cloud" }
data "limiquantix_template" "debian" { name = "debian" }
data "limiquantix_backup_target" "vault" { name = "vault" }
data "limiquantix_role" "operator" { name = "operator" }
data "limiquantix_user" "admin" { name = "admin" }
data "limiquantix_host" "first" { name = "dev-1" }

resource "limiquantix_project" "sales" {
  name        = "sales"
  quota_vcpus = 8
}

resource "limiquantix_grant" "sales" {
  role_id      = data.limiquantix_role.operator.id
  subject_kind = "user"
  subject_id   = data.limiquantix_user.admin.id
  scope_kind   = "project"
  scope_id     = limiquantix_project.sales.id
}

resource "limiquantix_resource_pool" "gold" {
  name       = "gold"
  cpu_shares = 2000
}

resource "limiquantix_pool" "fast" {
  name                  = "fast"
  nfs                   = { server = "127.0.0.1", export = "/fast" }
  operations_per_second = 5000
}

resource "limiquantix_pool" "ceph" {
  name = "ceph"
  ceph_rbd = {
    monitors = ["127.0.0.1"]
    pool     = "vms"
    user     = "lqx"
    key      = "AQAhushAAAAAABAAAAAAAAAAAAAAAAAAAAAAAA=="
  }
}

resource "limiquantix_pool" "mirror" {
  name     = "mirror"
  lvm_thin = { host_id = data.limiquantix_host.first.id, disks = ["sim-2", "sim-1"], mirrored = true }
}

resource "limiquantix_network" "lan" {
  name   = "lan"
  uplink = { name = "eth0" }
  vlan   = 20
  shared = true
}

resource "limiquantix_network" "back" {
  name   = "back"
  uplink = { name = "eth0" }
  vlan   = 21
}

resource "limiquantix_network" "spare" {
  name   = "spare"
  uplink = { name = "eth0" }
  vlan   = 22
}

resource "limiquantix_network" "lab" {
  name       = "lab"
  project_id = limiquantix_project.sales.id
  isolated   = { subnet = "10.9.0.0/24" }
}

resource "limiquantix_security_group" "web" {
  name = "web"
  rules = [
    { direction = "ingress", protocol = "tcp", ports = "80, 443" },
    { direction = "egress" },
  ]
}

resource "limiquantix_image" "iso" {
  name = "install"
  kind = "iso"
  path = "install.iso"
}

resource "limiquantix_volume" "data" {
  name     = "data"
  size_mib = 16
  pool_id  = limiquantix_pool.fast.id
}

resource "limiquantix_vm" "db" {
  name           = "db"
  notes          = "primary"
  vcpus          = 1
  vcpus_max      = 4
  hotplug_slots  = 8
  io_threads     = 2
  memory_mib     = 256
  memory_max_mib = 2304
  tpm            = false
  tags           = ["env:prod", "db"]
  boot_disk      = { image_id = data.limiquantix_image.cloud.id, size_mib = 16, pool_id = data.limiquantix_pool.nas.id }
  disks          = [{ volume_id = limiquantix_volume.data.id, bus = "scsi" }]
  nics = [
    { network_id = limiquantix_network.lan.id },
    { network_id = limiquantix_network.back.id, security_group_ids = [limiquantix_security_group.web.id] },
    # another NIC
  ]
  cloud_init = {
    ssh_keys  = [file("id_ed25519.pub")]
    user_data = "#cloud-config\npassword: hush\n"
  }
  resource_pool_id = limiquantix_resource_pool.gold.id
}

resource "limiquantix_vm" "clone" {
  name        = "clone"
  template_id = data.limiquantix_template.debian.id
  boot_disk   = { local = true }
  nics        = [{ network_id = limiquantix_network.lan.id, mac = "02-00-00-00-00-AB" }]
  cloud_init = {
    interfaces = [{ address = "192.0.2.10/24", gateway = "192.0.2.1", ipv6_address = "2001:db8::10/64" }]
  }
}

resource "limiquantix_vm" "setup" {
  name            = "setup"
  os              = "windows_server"
  vcpus           = 2
  memory_mib      = 4096
  power           = "stopped"
  host_id         = data.limiquantix_host.first.id
  boot_disk       = { size_mib = 64, pool_id = data.limiquantix_pool.nas.id }
  cdrom_image_ids = [limiquantix_image.iso.id, ""]
}

resource "limiquantix_backup_schedule" "nightly" {
  name       = "nightly"
  target_id  = data.limiquantix_backup_target.vault.id
  vm_ids     = [limiquantix_vm.db.id]
  daily      = { hour = 2, weekdays = ["tue", "mon"] }
  time_zone  = "Europe/Berlin"
  keep_daily = 7
}

data "limiquantix_vm" "db" { id = limiquantix_vm.db.id }
