// Usage: node postgres.js URL SQL. Runs the query with the parameters ["a"] and 1, and prints its rows as JSON.
const { Pool } = require("pg");

const [connectionString, text] = process.argv.slice(2);
const pool = new Pool({ connectionString });
pool
  .query({ text, values: [["a"], 1], rowMode: "array" })
  .then((result) => console.log(JSON.stringify(result.rows)))
  .finally(() => pool.end());
