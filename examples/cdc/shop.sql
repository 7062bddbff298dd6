CREATE TABLE customers (id serial PRIMARY KEY, name text NOT NULL, email text, password text);
CREATE TABLE orders (
  id serial PRIMARY KEY,
  customer int NOT NULL REFERENCES customers,
  total numeric(8, 2) NOT NULL,
  placed timestamp NOT NULL DEFAULT now()
);

INSERT INTO customers (name, email, password)
SELECT 'customer ' || i, i || '@example.com', md5(i::text) FROM generate_series(1, 100) i;
INSERT INTO orders (customer, total) SELECT i % 100 + 1, i / 10.0 FROM generate_series(1, 1000) i;
