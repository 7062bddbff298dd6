#!/bin/sh -e
# Scores each reading against its sensor's earlier ones, and writes the outliers to a topic.
tailwater topics create readings --partitions 1
printf '{"sensor": "s1", "celsius": %s}\n' 20 22 20 22 20 22 50 21 | tailwater produce readings
tailwater views create alerts --wait --sql "
  SELECT sensor, celsius, round(ewma) AS ewma, round(mad) AS mad FROM (
    SELECT sensor, celsius, ewma_score(celsius, 0.1) OVER w AS ewma, mad_score(celsius, 30) OVER w AS mad
    FROM readings WINDOW w AS (PARTITION BY sensor ORDER BY _timestamp, _offset))
  WHERE abs(ewma) > 4 AND abs(mad) > 4"

tailwater consume alerts
#> {"sensor":"s1","celsius":50,"ewma":29.0,"mad":20.0}
