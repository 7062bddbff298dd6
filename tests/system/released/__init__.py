"""Opens what each release has stored, compares the contents, and continues to write. `make` adds a release."""
