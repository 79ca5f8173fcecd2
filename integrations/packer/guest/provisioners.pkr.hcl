# Your provisioners. They run over SSH as the user `packer`, who can use sudo without a password.

build {
  sources = ["null.guest"]

  # cloud-init holds the package manager's lock until it is done. Status 2 means warnings.
  provisioner "shell" {
    inline           = ["sudo cloud-init status --wait"]
    valid_exit_codes = [0, 2]
  }
}
