# Builds a limiquantix template from a cloud image or an ISO. Put your provisioners in
# guest/provisioners.pkr.hcl.
#
# Packer evaluates an SSH host before a build starts, when the VM does not exist yet. So this build
# runs build.py, which creates the VM and then runs Packer on guest/ with the VM's address.

packer {
  required_version = ">= 1.9.5"
}

variable "name" {
  type        = string
  description = "Name of the new template."
}

variable "network" {
  type        = string
  description = "Network of the build VM and of the template."
}

variable "cloud_image" {
  type        = string
  default     = ""
  description = "Cloud image: a file, or the name of an uploaded image. Set this or iso."
}

variable "iso" {
  type        = string
  default     = ""
  description = "Installer ISO: a file, or the name of an uploaded image."
}

variable "answer_files" {
  type        = list(string)
  default     = []
  description = "Files for the installer, which finds them on a second CD."
}

variable "answer_label" {
  type        = string
  default     = "OEMDRV"
  description = "Volume label of that CD."
}

variable "vcpus" {
  type        = number
  default     = 2
  description = "Number of vCPUs."
}

variable "memory" {
  type        = string
  default     = "2G"
  description = "Memory size."
}

variable "disk_size" {
  type        = string
  default     = "20G"
  description = "Size of the boot disk."
}

variable "notes" {
  type        = string
  default     = ""
  description = "Notes of the template."
}

variable "vm_options" {
  type        = list(string)
  default     = []
  description = "Further arguments of `lqx vm create`, such as --secure-boot."
}

variable "ip" {
  type        = string
  default     = ""
  description = "Static address of the build VM, such as 192.0.2.10/24. Default: DHCP."
}

variable "gateway" {
  type        = string
  default     = ""
  description = "Default gateway for the static address."
}

variable "dns" {
  type        = list(string)
  default     = []
  description = "DNS servers for the static address."
}

variable "socks_proxy" {
  type        = string
  default     = ""
  description = "SOCKS5 proxy for SSH, as HOST:PORT."
}

variable "timeout_seconds" {
  type        = number
  default     = 3600
  description = "Limit for each wait: installation, address, SSH, shutdown and disk copy."
}

source "null" "template" {
  communicator = "none"
}

build {
  sources = ["null.template"]

  provisioner "shell-local" {
    script = "${path.root}/build.py"
    # No shell is involved, and Base64 keeps Packer from expanding {{ }} in the values.
    execute_command = ["python3", "{{.Script}}", base64encode(jsonencode(var))]
  }
}
