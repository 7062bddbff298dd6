//! Converts the OpenMetrics text of `/metrics` to OTLP metrics, so that both always have the same
//! series.
//!
//! Names and labels stay as they are. A counter becomes a cumulative monotonic sum, a histogram a
//! cumulative histogram with explicit bounds, and everything else a gauge.

use serde_json::{Value, json};

use super::{ExportError, text_attribute};

/// The most data points in one request, which keeps it far below a collector's size limit.
const POINTS_MAX: usize = 1_000;

/// `AGGREGATION_TEMPORALITY_CUMULATIVE`.
const CUMULATIVE: u8 = 2;

/// One line of the text: `name{label="value",...} value`.
struct Sample<'a> {
    name: &'a str,
    labels: Vec<(&'a str, String)>,
    value: &'a str,
}

/// The samples of one histogram series, which are on consecutive lines.
#[derive(Default)]
struct HistogramSeries<'a> {
    labels: Vec<(&'a str, String)>,
    sum: f64,
    /// The upper bound and cumulative count of each bucket, ending with `+Inf`.
    buckets: Vec<(f64, u64)>,
}

/// One metric of the text.
struct Family<'a> {
    name: &'a str,
    help: &'a str,
    /// The OpenMetrics type, such as `counter`.
    kind: Option<&'a str>,
    /// The OTLP data points, without their times.
    points: Box<dyn Iterator<Item = Value> + 'a>,
}

impl<'a> Family<'a> {
    /// Parses a metric's lines. The first is `NAME HELP`, with or without `# HELP ` before it.
    fn parse(text: &'a str) -> Self {
        let mut lines = text.trim_start_matches("# HELP ").lines();
        let first = lines.next().unwrap_or_default();
        let (mut name, help) = first.split_once(' ').unwrap_or((first, ""));
        let kind = text
            .lines()
            .find_map(|line| line.strip_prefix("# TYPE ")?.rsplit(' ').next());

        let mut samples = lines.filter_map(Sample::parse).peekable();
        let points: Box<dyn Iterator<Item = Value>> = if kind == Some("histogram") {
            Box::new(
                histograms(samples)
                    .into_iter()
                    .map(HistogramSeries::into_point),
            )
        } else {
            // Use the samples' name, which includes a suffix such as `_total`.
            if let Some(sample) = samples.peek() {
                name = sample.name;
            }
            Box::new(samples.filter_map(Sample::into_point))
        };
        Self {
            name,
            help,
            kind,
            points,
        }
    }
}

/// Converts `text`, and calls `send` with each batch of OTLP `Metric`s until it fails. Times are
/// Unix nanoseconds.
pub(super) fn for_each_batch(
    text: &str,
    start_ns: u64,
    now_ns: u64,
    mut send: impl FnMut(Vec<Value>) -> Result<(), ExportError>,
) -> Result<(), ExportError> {
    let mut batch = Vec::new();
    let mut batch_points = 0;
    // Every metric family begins with its HELP line.
    for family in text.split("\n# HELP ") {
        let family = Family::parse(family);
        let mut points = family.points.peekable();

        // Add the points to the batch. A family that does not fit continues in the next batch.
        while points.peek().is_some() {
            let mut chunk: Vec<Value> = points.by_ref().take(POINTS_MAX - batch_points).collect();
            for point in &mut chunk {
                // OTLP's JSON encoding has 64-bit integers as strings.
                point["startTimeUnixNano"] = start_ns.to_string().into();
                point["timeUnixNano"] = now_ns.to_string().into();
            }

            batch_points += chunk.len();
            batch.push(metric(family.name, family.help, family.kind, chunk));
            if batch_points == POINTS_MAX {
                batch_points = 0;
                send(std::mem::take(&mut batch))?;
            }
        }
    }

    if batch.is_empty() {
        Ok(())
    } else {
        send(batch)
    }
}

fn metric(name: &str, help: &str, kind: Option<&str>, points: Vec<Value>) -> Value {
    let (field, mut data) = match kind {
        Some("counter") => (
            "sum",
            json!({"aggregationTemporality": CUMULATIVE, "isMonotonic": true}),
        ),
        Some("histogram") => ("histogram", json!({"aggregationTemporality": CUMULATIVE})),
        _ => ("gauge", json!({})),
    };
    data["dataPoints"] = points.into();
    let mut metric = json!({"name": name, "description": help});
    metric[field] = data;
    metric
}

fn attributes(labels: &[(&str, String)]) -> Value {
    labels
        .iter()
        .map(|(key, value)| text_attribute(key, value))
        .collect()
}

impl<'a> Sample<'a> {
    /// Parses a line. Returns `None` for a comment.
    fn parse(line: &'a str) -> Option<Self> {
        if line.starts_with('#') {
            return None;
        }
        let (series, value) = line.rsplit_once(' ')?;
        let (name, mut rest) = series.split_once('{').unwrap_or((series, ""));

        // Read each label's value up to its closing quote, and undo its escapes.
        let mut labels = Vec::new();
        while let Some((key, quoted)) = rest.split_once("=\"") {
            let mut text = String::new();
            let mut characters = quoted.chars();
            loop {
                text.push(match characters.next()? {
                    '"' => break,
                    '\\' => characters
                        .next()
                        .map(|next| if next == 'n' { '\n' } else { next })?,
                    other => other,
                });
            }
            labels.push((key.trim_start_matches(','), text));
            rest = characters.as_str();
        }
        Some(Self {
            name,
            labels,
            value,
        })
    }

    /// Returns the `NumberDataPoint`, or `None` if the value is not finite.
    fn into_point(self) -> Option<Value> {
        let mut point = json!({"attributes": attributes(&self.labels)});
        if self.value.parse::<i64>().is_ok() {
            point["asInt"] = self.value.into();
        } else {
            let value: f64 = self.value.parse().ok()?;
            if !value.is_finite() {
                return None;
            }
            point["asDouble"] = value.into();
        }
        Some(point)
    }
}

/// Groups a histogram's `_bucket`, `_sum` and `_count` samples into series.
fn histograms<'a>(samples: impl Iterator<Item = Sample<'a>>) -> Vec<HistogramSeries<'a>> {
    let mut all: Vec<HistogramSeries<'a>> = Vec::new();
    for Sample {
        name,
        mut labels,
        value,
    } in samples
    {
        // A bucket's bound is in its label `le`. The remaining labels identify the series.
        let bound = labels.iter().position(|(key, _)| *key == "le");
        let bound = bound.and_then(|index| labels.remove(index).1.parse::<f64>().ok());

        // Continue the last series if the labels are the same, or else start a new one.
        let mut series = all
            .pop_if(|last| last.labels == labels)
            .unwrap_or(HistogramSeries {
                labels,
                ..HistogramSeries::default()
            });
        if let Some(bound) = bound {
            series.buckets.push((bound, value.parse().unwrap_or(0)));
        } else if name.ends_with("_sum") {
            series.sum = value.parse().unwrap_or(0.0);
        }
        all.push(series);
    }
    all
}

impl HistogramSeries<'_> {
    /// Returns the `HistogramDataPoint`, whose bucket counts are not cumulative.
    fn into_point(self) -> Value {
        let bounds = self.buckets.iter().map(|(bound, _)| *bound);
        let bounds: Vec<f64> = bounds.filter(|bound| bound.is_finite()).collect();

        let mut counts = Vec::new();
        let mut total = 0;
        for (_, cumulative) in self.buckets {
            counts.push(cumulative.saturating_sub(total).to_string());
            total = total.max(cumulative);
        }

        json!({
            "attributes": attributes(&self.labels),
            "count": total.to_string(),
            "sum": self.sum,
            "explicitBounds": bounds,
            "bucketCounts": counts,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batches(text: &str) -> Vec<Vec<Value>> {
        let mut all = Vec::new();
        let sent = for_each_batch(text, 1, 2, |batch| {
            all.push(batch);
            Ok(())
        });
        sent.unwrap();
        all
    }

    #[test]
    fn converts_counters_gauges_and_histograms() {
        let text = r#"# HELP c A counter.
# TYPE c counter
c_total{group="a\",b=\"\\ \n} 1",topic="t"} 7
# HELP empty No samples.
# TYPE empty gauge
# HELP g A gauge.
# TYPE g gauge
g 0.5
# HELP h A histogram.
# TYPE h histogram
h_sum{api="A"} 2.5
h_count{api="A"} 5
h_bucket{le="0.1",api="A"} 1
h_bucket{le="1.0",api="A"} 4
h_bucket{le="+Inf",api="A"} 5
h_sum{api="B"} 0.0
h_bucket{le="+Inf",api="B"} 0
# EOF
"#;
        let [counter, gauge, histogram] = <[Value; 3]>::try_from(batches(text).concat()).unwrap();
        assert_eq!(
            (&counter["name"], &counter["description"]),
            (&json!("c_total"), &json!("A counter."))
        );
        let labels = [
            text_attribute("group", "a\",b=\"\\ \n} 1"),
            text_attribute("topic", "t"),
        ];
        let point = json!({"attributes": labels, "asInt": "7", "startTimeUnixNano": "1", "timeUnixNano": "2"});
        assert_eq!(counter["sum"]["dataPoints"], json!([point]));
        assert_eq!(gauge["gauge"]["dataPoints"][0]["asDouble"], 0.5);
        let points = &histogram["histogram"]["dataPoints"];
        assert_eq!(points[0]["explicitBounds"], json!([0.1, 1.0]));
        assert_eq!(points[0]["bucketCounts"], json!(["1", "3", "1"]));
        assert_eq!(
            (&points[0]["count"], &points[0]["sum"]),
            (&json!("5"), &json!(2.5))
        );
        assert_eq!(points[1]["attributes"], json!([text_attribute("api", "B")]));
    }

    #[test]
    fn large_family_is_split_into_batches() {
        let samples: Vec<String> = (0..=2 * POINTS_MAX)
            .map(|n| format!("g{{n=\"{n}\"}} 1"))
            .collect();
        let text = format!("# HELP g G.\n# TYPE g gauge\n{}", samples.join("\n"));
        let points = |batch: &Vec<Value>| batch[0]["gauge"]["dataPoints"].as_array().unwrap().len();
        assert_eq!(
            batches(&text).iter().map(points).collect::<Vec<_>>(),
            [POINTS_MAX, POINTS_MAX, 1]
        );
    }
}
