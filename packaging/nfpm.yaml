# nfpm configuration for the .deb and .rpm packages. packaging/build sets the variables.
name: ${NAME}
arch: ${ARCH}
version: ${VERSION}
release: "1"
section: net
priority: optional
maintainer: Tailwater <packages@tailwater.invalid>
license: Apache-2.0
description: |
  Kafka-compatible broker with predictable tail latency (${EDITION} edition)
  A single process with one pinned thread per core, using io_uring and direct I/O.
  Works with stock Kafka clients. Every acknowledged record is on stable storage.
umask: 0o022

contents:
  - {src: "${BINARY}", dst: /usr/bin/tailwater, expand: true, file_info: {mode: 0755}}
  - {src: packaging/tailwater.service, dst: /usr/lib/systemd/system/tailwater.service, file_info: {mode: 0644}}
  - {src: packaging/tailwater.sysusers, dst: /usr/lib/sysusers.d/tailwater.conf, file_info: {mode: 0644}}
  - {src: packaging/tailwater.toml, dst: /etc/tailwater/tailwater.toml, type: config|noreplace, file_info: {mode: 0644}}
  - {src: packaging/seccomp.json, dst: /usr/share/tailwater/seccomp.json, file_info: {mode: 0644}}
  - {src: LICENSE, dst: /usr/share/doc/tailwater/copyright, file_info: {mode: 0644}}

scripts:
  postinstall: packaging/after-install.sh
  preremove: packaging/before-remove.sh

conflicts: ["${OTHER_NAME}"]

# For connections to a cloud bucket.
recommends:
  - ca-certificates

overrides:
  deb:
    depends:
      - libc6 (>= ${GLIBC})
      - libgcc-s1
      # Either package provides systemd-sysusers, which creates the service user.
      - systemd | systemd-standalone-sysusers
  rpm:
    depends:
      - libc.so.6(GLIBC_${GLIBC})(64bit)
      - libgcc_s.so.1()(64bit)
      - systemd
rpm:
  buildhost: localhost
