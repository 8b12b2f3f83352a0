//! The samples of one scrape, and their encoding in the Prometheus text format.

use std::fmt;
use std::time::Duration;

use mutirao_state_machine::histogram::BOUNDS;
pub use mutirao_state_machine::histogram::Histogram;
use mutirao_wire::Permille;
use mutirao_wire::time::micros;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// The value of a sample. All samples of a metric have the same variant.
#[derive(Debug)]
pub enum MetricValue {
    Counter(u64),
    /// A counter of accumulated time, exported in seconds.
    TotalSeconds(Duration),
    Gauge(u64),
    Seconds(Duration),
    Ratio(Permille),
    Durations(Box<Histogram>),
}

#[derive(Debug)]
pub struct Metric {
    name: &'static str,
    help: &'static str,
    samples: Vec<(Vec<(&'static str, String)>, MetricValue)>,
}

impl Metric {
    /// Adds a sample. No two samples may have the same labels.
    pub fn add(&mut self, labels: &[(&'static str, &str)], value: MetricValue) -> &mut Metric {
        self.samples.push((labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect(), value));
        self
    }
}

#[derive(Debug, Default)]
pub struct MetricsPage(Vec<Metric>);

impl MetricsPage {
    /// Adds a metric. Its name gets the prefix `mutirao_` and, for a counter, the suffix `_total`. A metric without
    /// samples is omitted.
    pub fn metric(&mut self, name: &'static str, help: &'static str) -> &mut Metric {
        self.0.push(Metric { name, help, samples: Vec::new() });
        self.0.last_mut().expect("it was just pushed")
    }

    /// Adds a metric without labels.
    pub fn scalar(&mut self, name: &'static str, help: &'static str, value: MetricValue) {
        self.metric(name, help).add(&[], value);
    }

    pub fn into_text(self) -> String {
        let mut registry = Registry::with_prefix("mutirao");
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("writing to a string does not fail");
        text
    }
}

impl Collector for MetricsPage {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let seconds = |micros: u64| micros as f64 / 1e6;
        for Metric { name, help, samples } in &self.0 {
            let kind = match samples.first() {
                None => continue,
                Some((_, MetricValue::Counter(_) | MetricValue::TotalSeconds(_))) => MetricType::Counter,
                Some((_, MetricValue::Durations(_))) => MetricType::Histogram,
                Some(_) => MetricType::Gauge,
            };
            let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
            for (labels, value) in samples {
                let mut sample = metric.encode_family(labels)?;
                match value {
                    MetricValue::Counter(count) => sample.encode_counter::<NoLabelSet, _, u64>(count, None),
                    MetricValue::TotalSeconds(time) => {
                        sample.encode_counter::<NoLabelSet, _, u64>(&seconds(micros(*time)), None)
                    }
                    MetricValue::Gauge(count) => sample.encode_gauge(count),
                    MetricValue::Seconds(duration) => sample.encode_gauge(&seconds(micros(*duration))),
                    MetricValue::Ratio(share) => sample.encode_gauge(&(share.get() as f64 / 1e3)),
                    MetricValue::Durations(histogram) => {
                        let bounds = BOUNDS.into_iter().map(seconds).chain([f64::INFINITY]);
                        let buckets: Vec<_> = bounds.zip(histogram.buckets).collect();
                        let count = histogram.buckets.iter().sum();
                        sample.encode_histogram::<NoLabelSet>(seconds(histogram.sum), count, &buckets, None)
                    }
                }?;
            }
        }
        Ok(())
    }
}
