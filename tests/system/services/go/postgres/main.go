// Usage: postgres URL SQL. Runs the query with the parameters ["a"] and 1, and prints its rows as JSON.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"

	"github.com/jackc/pgx/v5"
)

func main() {
	connection, err := pgx.Connect(context.Background(), os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	// CollectRows reports the query's error.
	rows, _ := connection.Query(context.Background(), os.Args[2], []string{"a"}, 1)
	values, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) ([]any, error) { return row.Values() })
	if err == nil {
		err = json.NewEncoder(os.Stdout).Encode(values)
	}
	if err != nil {
		log.Fatal(err)
	}
}
