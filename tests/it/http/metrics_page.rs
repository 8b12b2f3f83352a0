//! Generates docs/reference/metrics.md from what a real master and a real proxy export. `SNAPSHOTS=overwrite` rewrites
//! the page instead of comparing it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::symlink;

use regex_lite::Regex;

use super::metrics::{DASHBOARD, RULES, trigger_all_metrics};
use crate::support::farm::{TestMaster, worker_command};
use crate::support::pages::{pages, read, root};
use crate::support::process::TestProcess;
use crate::support::proxy::{FakeBackend, ProxyProcess};
use crate::support::site::SecuredDir;
use crate::support::wait_until;
use crate::support::web::get;

const INTRODUCTION: &str = "\
# Metrics

These tables are generated from the program's output. All names have the prefix `mutirao_`. Counters start at zero with the process,
and the series of an error code, route, service or peer appears on first use.
[Monitoring](../monitoring.md#metrics) sets up Prometheus, and [its reference](monitoring.md#metric-labels-and-limits) has the values and limits of labels.

## Masters and workers

`GET /metrics`. Only masters export the metrics of jobs, the queue, workers, loans, GPUs, apps (`service_`), gossip and consensus.

";

/// The metrics of a master that has everything which it can report on.
fn master_metrics() -> String {
    let site = SecuredDir::new();
    let [certificate, key] = ["pem", "key"].map(|it| site.path(&format!("certs/localhost.{it}")).display().to_string());
    let mut master = TestMaster::start(&["--tls-cert", &certificate, "--tls-key", &key]);
    let account = r#"{"format":1,"peers":{"B":{"name":"beta","lent_ms":1500,"borrowed_ms":0}}}"#;
    fs::write(master.state("favours.json"), account).unwrap();
    master.crash();
    trigger_all_metrics(&master.node);

    let programs = tempfile::tempdir().unwrap();
    symlink(root().join("tests/fixtures/nvidia-smi"), programs.path().join("nvidia-smi")).unwrap();
    fs::write(programs.path().join("gpus"), "Big|24576").unwrap();
    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH").unwrap());
    let _worker = TestProcess::spawn(worker_command(&master.node.address(), "w", &["--detect-gpus"]).env("PATH", path));
    wait_until("a measured GPU", || get(master.node.port, "/metrics").text().contains("gpu_utilization_ratio"));

    let page = get(master.node.port, "/metrics");
    assert_eq!(page.field("content-type"), Some("text/plain; version=0.0.4; charset=utf-8"));
    page.text().to_owned()
}

fn proxy_metrics() -> String {
    let backend = FakeBackend::named("web");
    let proxy = ProxyProcess::to(&[&backend.url], "");
    get(proxy.port, "/");
    let scrape = || get(proxy.port, "/proxy/metrics").text().to_owned();
    wait_until("a latency", || scrape().contains("backend_latency_seconds"));
    scrape()
}

/// Describes each metric of a scraped page in a row.
fn table(scraped: &str) -> String {
    let label = Regex::new(r#"(\w+)=""#).unwrap();
    let mut rows = BTreeMap::new();
    for metric in scraped.split("# HELP mutirao_").skip(1) {
        let [help, kind, sample] = metric.lines().take(3).collect::<Vec<_>>()[..] else { panic!("{metric}") };
        let (name, help) = help.split_once(' ').unwrap();
        let kind = kind.rsplit(' ').next().unwrap();
        let labels =
            label.captures_iter(sample).filter(|found| &found[1] != "le").map(|found| format!("`{}`", &found[1]));
        rows.insert(name, format!("| `{name}` | {kind} | {} | {help} |\n", Vec::from_iter(labels).join(", ")));
    }
    format!("| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n{}", String::from_iter(rows.into_values()))
}

#[test]
fn the_manual_lists_every_metric_and_nothing_names_a_missing_one() {
    let [master, proxy] = [master_metrics(), proxy_metrics()];
    let page = format!("{INTRODUCTION}{}\n## Proxy\n\n`GET /proxy/metrics`.\n\n{}", table(&master), table(&proxy));
    snapbox::assert_data_eq!(page, snapbox::Data::read_from(&root().join("docs/reference/metrics.md"), None).raw());

    let name = Regex::new(r"mutirao_\w+").unwrap();
    let names = |text: &str| BTreeSet::from_iter(name.find_iter(text).map(|found| found.as_str().to_owned()));
    let monitoring = pages().into_iter().filter(|page| page.ends_with("monitoring.md")).map(|page| read(&page));
    let named = names(&(String::from_iter(monitoring) + DASHBOARD + RULES));
    assert_eq!(&named - &names(&(master + &proxy)), BTreeSet::new());
}
