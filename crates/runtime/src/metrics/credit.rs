//! The metrics of the lending credit: slot time lent to and borrowed from other masters.

use std::cmp::Reverse;

use mutirao_wire::credit::CreditTotals;

use super::page::MetricValue::{Gauge, TotalSeconds};
use super::page::MetricsPage;

/// The maximum number of peers that get their own time series. The others are omitted. Summing them into one series
/// would not work: that counter would fall whenever one of them got its own series.
const MAX_PEERS: usize = 100;

pub(super) fn add_to(page: &mut MetricsPage, mut account: Vec<CreditTotals>) {
    account.sort_by_key(|credit| Reverse(credit.exchanged()));
    account.truncate(MAX_PEERS);
    let times = page.metric("loan_slot_seconds", "Slot time lent to and borrowed from a peer, across restarts. A crash lowers it slightly, so query it with delta.");
    for credit in &account {
        times.add(&labels(credit, "lent"), TotalSeconds(credit.lent));
        times.add(&labels(credit, "borrowed"), TotalSeconds(credit.borrowed));
    }
    let slots = page.metric("loan_slots", "Slots that are lent to and borrowed from a peer now.");
    for credit in &account {
        slots.add(&labels(credit, "lent"), Gauge(credit.lent_slots.into()));
        slots.add(&labels(credit, "borrowed"), Gauge(credit.borrowed_slots.into()));
    }
}

fn labels<'a>(credit: &'a CreditTotals, kind: &'a str) -> [(&'static str, &'a str); 3] {
    [("peer", credit.peer.as_str()), ("peer_name", &credit.name), ("kind", kind)]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mutirao_wire::ServerId;

    use super::*;

    #[test]
    fn the_peers_with_the_most_slot_time_get_series_with_escaped_names() {
        let credit = |nth: u64| CreditTotals {
            peer: ServerId::new(format!("m{nth}")).unwrap(),
            name: "a\"}\n".to_owned(),
            lent: Duration::from_millis(500 * nth),
            borrowed: Duration::ZERO,
            lent_slots: 2,
            borrowed_slots: 0,
        };
        let mut page = MetricsPage::default();
        add_to(&mut page, (0..150).map(credit).collect());
        let text = page.into_text();
        assert!(text.contains("# TYPE mutirao_loan_slot_seconds_total counter\n"), "{text}");
        assert!(text.contains(r#"_seconds_total{peer="m149",peer_name="a\"}\n",kind="lent"} 74.5"#), "{text}");
        assert_eq!(text.lines().filter(|line| line.starts_with("mutirao_")).count(), 4 * MAX_PEERS);
        assert!(!text.contains("\"m49\""));
    }
}
