#!/bin/sh -e
# Chains a transform and a view, and shows how the records flow.
tailwater topics create visits
echo '{"page": "/", "ip": "192.0.2.1"}' | tailwater produce visits
tailwater transforms create anonymize --input visits --output public_visits --jq 'del(.value.ip)' --wait
tailwater views create popular --sql "SELECT page, count(*) FROM public_visits GROUP BY page ORDER BY 2 DESC LIMIT 10"

tailwater lineage public_visits
#> FROM_KIND  FROM           TO_KIND    TO
#> topic      visits         transform  anonymize
#> transform  anonymize      topic      public_visits
#> topic      public_visits  view       popular
#> view       popular        topic      popular
