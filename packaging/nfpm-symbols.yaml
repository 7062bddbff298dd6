# nfpm configuration for the packages with an edition's symbols. packaging/build sets the variables.
name: ${NAME}-symbols
arch: ${ARCH}
version: ${VERSION}
release: "1"
section: debug
priority: optional
maintainer: Tailwater <packages@tailwater.invalid>
license: Apache-2.0
description: |
  Symbols of ${NAME}
  Gives function names to the broker's backtraces, to perf and to gdb.
umask: 0o022

contents:
  - {src: "${BINARY}.debug", dst: /usr/lib/debug/usr/bin/tailwater.debug, expand: true, file_info: {mode: 0644}}

# The symbols of any other build would give wrong names.
overrides:
  deb:
    depends: ["${NAME} (= ${VERSION}-1)"]
  rpm:
    depends: ["${NAME} = ${VERSION}-1"]
rpm:
  buildhost: localhost
