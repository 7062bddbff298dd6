module tailwater/guests

go 1.27

require github.com/redpanda-data/redpanda/src/transform-sdk/go/transform v1.1.0
