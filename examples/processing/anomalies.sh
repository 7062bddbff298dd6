#!/bin/sh -e
# Raises one alert when a sensor leaves the range of its last 5,000 readings.
tailwater topics create readings --partitions 1
{
  # A daily cycle between 15 and 26 degrees, a failure, and its recovery.
  for hour in $(seq 0 239); do echo $((15 + hour % 24 / 2)); done
  printf '%s\n' 45 52 58 16
} | sed 's/.*/{"sensor": "s1", "celsius": &}/' | tailwater produce readings

tailwater views create alerts --wait --sql "
  WITH compared AS (
    SELECT sensor, celsius, _timestamp, _offset,
      min(celsius) OVER history AS low, max(celsius) OVER history AS high, count(celsius) OVER history AS seen,
      mad_score(celsius, 24) OVER history AS score
    FROM readings
    WINDOW history AS (PARTITION BY sensor ORDER BY _timestamp, _offset ROWS BETWEEN 5000 PRECEDING AND 1 PRECEDING)
  ), flagged AS (
    SELECT *, seen >= 150 AND greatest(celsius - high, low - celsius) > 0.05 * (high - low) AS is_outlier FROM compared
  ), debounced AS (
    SELECT *, count(*) FILTER (WHERE is_outlier) OVER recent AS earlier_outliers
    FROM flagged
    WINDOW recent AS (PARTITION BY sensor ORDER BY _timestamp, _offset ROWS BETWEEN 24 PRECEDING AND 1 PRECEDING)
  )
  SELECT sensor, celsius, low, high, round(score) AS score FROM debounced WHERE is_outlier AND earlier_outliers = 0"

tailwater consume alerts
#> {"sensor":"s1","celsius":45,"low":15,"high":26,"score":6.0}
