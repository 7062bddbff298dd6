#!/bin/sh -e
# Downsamples metrics to minutes, with a counter's rate and a percentile, and fills a gap.
tailwater topics create samples
tailwater produce samples <<END
{"host": "a", "at": "2024-01-01T10:00:00Z", "requests": 100, "latency": 10.5}
{"host": "a", "at": "2024-01-01T10:00:30Z", "requests": 400, "latency": 20.5}
{"host": "a", "at": "2024-01-01T10:02:10Z", "requests": 200, "latency": 30.5}
END
tailwater views create per_minute --wait --sql "
  WITH rates AS (SELECT *, counter_rate(requests, at) OVER (PARTITION BY host ORDER BY at::timestamptz) AS rate FROM samples)
  SELECT host, window_start, avg(rate) AS rate, percentile_cont(0.75) WITHIN GROUP (ORDER BY latency) AS p75
  FROM tumble(rates, at, interval '1 minute') GROUP BY host, window_start"

tailwater query --format csv "
  SELECT window_start, coalesce(rate, 0) AS rate, locf(p75) OVER (PARTITION BY host ORDER BY window_start) AS p75
  FROM gapfill(per_minute, window_start, interval '1 minute', host) ORDER BY 1"
#> window_start,rate,p75
#> 2024-01-01T10:00:00Z,10.0,18.0
#> 2024-01-01T10:01:00Z,0.0,18.0
#> 2024-01-01T10:02:00Z,2.0,30.5

# A coarser view reads the finer one.
tailwater views create per_hour --wait --sql "
  SELECT host, window_start, max(rate) FROM tumble(per_minute, window_start, interval '1 hour') GROUP BY host, window_start"
tailwater views get per_hour a 2024-01-01T10:00:00Z
#> {"host":"a","window_start":"2024-01-01T10:00:00Z","max":10.0}
