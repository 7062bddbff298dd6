#!/bin/sh -e
# Serves each customer's latest score, and builds training data that never sees a later one.
tailwater topics create scores
tailwater topics create loans
tailwater produce scores <<END
{"customer": "ann", "score": 600, "at": "2024-01-01T00:00:00Z"}
{"customer": "bob", "score": 500, "at": "2024-03-01T00:00:00Z"}
{"customer": "ann", "score": 750, "at": "$(date -u +%FT%TZ)"}
END
tailwater produce loans <<END
{"customer": "ann", "repaid": true, "at": "2024-02-01T00:00:00Z"}
{"customer": "bob", "repaid": false, "at": "2024-02-01T00:00:00Z"}
END
tailwater views create features --wait --sql "
  SELECT DISTINCT ON (customer) customer, score, at::timestamptz AS updated FROM scores ORDER BY customer, updated DESC"

# Online: several keys at once, of which the second is too old.
curl -fsS "${TAILWATER_ANALYTICS_URL:-http://127.0.0.1:8084}/v1/views/features/lookup" \
  -d '{"keys": ["ann", "bob"], "max_age_ms": 86400000}' | grep -oE '"score":[0-9]+|null'
#> "score":750
#> null

# Offline: the score as it was at each loan.
tailwater query --format csv "
  SELECT l.customer, score, repaid FROM loans l
  ASOF JOIN scores s MATCH_CONDITION (l.at::timestamptz >= s.at::timestamptz) ON l.customer = s.customer ORDER BY 1"
#> customer,score,repaid
#> ann,600,true
#> bob,,false
