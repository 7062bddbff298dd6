"""Stock clients in five languages: records, transactions and consumer groups."""
