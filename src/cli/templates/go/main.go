// Build with: GOOS=wasip1 GOARCH=wasm go build -o my_transform.wasm
package main

import (
	"cmp"
	"encoding/json"
	"os"
)

// Set another one with --env FIELD=NAME.
var field = cmp.Or(os.Getenv("FIELD"), "email")

// transform is called for each record, and may write any number of records.
// After an error those are discarded, and the job's --on-error policy applies.
// What it prints appears in `tailwater transforms logs`.
func transform(record Record) (err error) {
	if record.Value != nil {
		var value map[string]json.RawMessage
		if err = json.Unmarshal(record.Value, &value); err != nil {
			return err
		}
		if _, found := value[field]; found {
			value[field] = json.RawMessage(`"***"`)
			record.Value, err = json.Marshal(value)
		}
	}
	Write(record)
	return err
}

func main() {
	Run(transform)
}
