"""The documentation of the options that all modules share."""


class ModuleDocFragment:
    DOCUMENTATION = """
options:
  address:
    description: The cluster's address, or a host's. Defaults to E(LQX_ADDRESS).
    type: str
    required: true
  token:
    description: An API token. Defaults to E(LQX_TOKEN).
    type: str
    required: true
  fingerprint:
    description: The fingerprint of the cluster's CA. Defaults to E(LQX_FINGERPRINT).
    type: str
    required: true
  project:
    description:
      - The project of new objects and of names. Defaults to E(LQX_PROJECT).
      - An unknown project is an error.
    type: str
  timeout:
    description: How many seconds to wait for each long operation.
    type: int
    default: 3600
attributes:
  check_mode:
    description: Reports what would change.
    support: full
  diff_mode:
    description: Shows the changed settings.
    support: full
"""
