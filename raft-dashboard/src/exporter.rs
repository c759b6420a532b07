//! Writes metrics in the text format 0.0.4 of Prometheus. The submodules `replica` and `host` define the
//! metrics.

mod host;
mod replica;

use std::fmt::{self, Display, Write};

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use raft_rsm::Latencies;

/// Metrics in the text format of Prometheus. An axum handler can return this value.
///
/// The exporter escapes help texts and the values of labels. The names of metrics and labels must be
/// valid, and each metric may be added only once.
#[derive(Clone, Debug, Default)]
pub struct Exporter {
    text: String,
}

impl Exporter {
    /// Adds a metric without labels. `kind` is `counter` or `gauge`.
    pub fn single(&mut self, name: &str, kind: &str, help: &str, value: u64) {
        self.family(name, kind, help, [(NO_LABELS, value)]);
    }

    /// Adds a metric with one value for each set of labels. `kind` is `counter` or `gauge`.
    pub fn family<const N: usize, V: Display>(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        samples: impl IntoIterator<Item = ([(&'static str, V); N], u64)>,
    ) {
        self.head(name, kind, help);
        for (labels, value) in samples {
            self.sample(name, &labels.map(label), &value);
        }
    }

    /// Adds a metric with one histogram in seconds for each set of labels.
    pub fn histograms<'l, const N: usize, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = ([(&'static str, V); N], &'l Latencies)>,
    ) {
        self.head(name, "histogram", help);
        for (labels, latencies) in samples {
            let labels = labels.map(label);
            let buckets = latencies.buckets();
            let buckets = buckets.map(|(bound, count)| (label(("le", bound.as_secs_f64())), count));
            for (bound, count) in buckets.chain([(label(("le", "+Inf")), latencies.count())]) {
                self.sample(&format!("{name}_bucket"), &[&labels[..], &[bound]].concat(), &count);
            }
            self.sample(&format!("{name}_sum"), &labels, &latencies.sum().as_secs_f64());
            self.sample(&format!("{name}_count"), &labels, &latencies.count());
        }
    }

    fn head(&mut self, name: &str, kind: &str, help: &str) {
        // Writing into a string cannot fail.
        let _ = writeln!(self.text, "# HELP {name} {}\n# TYPE {name} {kind}", escape(help));
    }

    fn sample(&mut self, name: &str, labels: &[String], value: &dyn Display) {
        let _ = match labels.is_empty() {
            true => writeln!(self.text, "{name} {value}"),
            false => writeln!(self.text, "{name}{{{}}} {value}", labels.join(",")),
        };
    }
}

const NO_LABELS: [(&str, &str); 0] = [];

fn label((name, value): (&str, impl Display)) -> String {
    format!("{name}=\"{}\"", escape(&value.to_string()).replace('"', "\\\""))
}

fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n")
}

impl Display for Exporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl IntoResponse for Exporter {
    fn into_response(self) -> Response {
        ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], self.text).into_response()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn exporter_escapes_help_and_label_values() {
        let mut exporter = Exporter::default();
        exporter.family("m", "gauge", "a\\\n\"b", [([("l", "a\\\n\"b")], 7)]);
        let expected = [r#"# HELP m a\\\n"b"#, "# TYPE m gauge", r#"m{l="a\\\n\"b"} 7"#];
        assert_eq!(exporter.text.lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn histogram_counts_durations_up_to_each_bound() {
        let mut exporter = Exporter::default();
        let mut latencies = Latencies::default();
        for millis in [1, 2, 30, 60_000] {
            latencies.add(Duration::from_millis(millis));
        }
        exporter.histograms("m", "", [(NO_LABELS, &latencies)]);
        for (bound, count) in [("0.0005", 0), ("0.001", 1), ("0.025", 2), ("10", 3), ("+Inf", 4)] {
            let line = format!("m_bucket{{le=\"{bound}\"}} {count}\n");
            assert!(exporter.text.contains(&line), "{exporter}");
        }
        assert!(exporter.text.ends_with("m_sum 60.033\nm_count 4\n"), "{exporter}");
    }
}
