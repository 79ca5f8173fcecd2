# The SSH connection to the build VM, and the generalization that follows your provisioners.

variable "lqx_ssh" {
  description = "Set by build.py."
  type = object({
    host       = string
    key_file   = string
    timeout    = string
    proxy_host = string
    proxy_port = number
  })
}

source "null" "guest" {
  ssh_host             = var.lqx_ssh.host
  ssh_username         = "packer"
  ssh_private_key_file = var.lqx_ssh.key_file
  ssh_timeout          = var.lqx_ssh.timeout
  ssh_proxy_host       = var.lqx_ssh.proxy_host
  ssh_proxy_port       = var.lqx_ssh.proxy_port
}

build {
  name    = "generalize"
  sources = ["null.guest"]

  provisioner "shell" {
    script          = "${path.root}/generalize.sh"
    execute_command = "sudo sh {{.Path}}"
    timeout         = var.lqx_ssh.timeout
    # The script deletes itself, because it also deletes the user that Packer would clean up as.
    skip_clean = true
  }
}
