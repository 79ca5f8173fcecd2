namespace: limiquantix
name: cluster
version: 0.7.0
readme: README.md
authors: [The limiquantix maintainers]
description: Inventory and modules for limiquantix clusters
license: [Apache-2.0]
