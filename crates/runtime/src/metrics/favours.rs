//! The metrics of the account of favours.

use std::cmp::Reverse;

use mutirao_sorted::Order;
use mutirao_wire::favours::Favours;

use super::page::Page;
use super::page::Value::{Gauge, TotalSeconds};

/// Partners that have series. The others are left out, because their sum would fall when one of them gets a series.
const MAX_PARTNERS: usize = 100;

pub(super) fn add_to(page: &mut Page, mut account: Vec<Favours>) {
    account.order_by_key(|favours| Reverse(favours.exchanged()));
    account.truncate(MAX_PARTNERS);
    let times = page.metric("loan_slot_seconds", "Slot time lent to and borrowed from a peer, across restarts.");
    for favours in &account {
        times.add(&labels(favours, "lent"), TotalSeconds(favours.lent));
        times.add(&labels(favours, "borrowed"), TotalSeconds(favours.borrowed));
    }
    let slots = page.metric("loan_slots", "Slots that are lent to and borrowed from a peer now.");
    for favours in &account {
        slots.add(&labels(favours, "lent"), Gauge(favours.lent_slots.into()));
        slots.add(&labels(favours, "borrowed"), Gauge(favours.borrowed_slots.into()));
    }
}

fn labels<'a>(favours: &'a Favours, kind: &'a str) -> [(&'static str, &'a str); 3] {
    [("peer", favours.peer.as_str()), ("peer_name", &favours.name), ("kind", kind)]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mutirao_wire::ServerId;

    use super::*;

    #[test]
    fn the_partners_with_the_most_time_have_series_and_their_names_stay_text() {
        let favours = |nth: u64| Favours {
            peer: ServerId::new(format!("m{nth}")).unwrap(),
            name: "a\"}\n".to_owned(),
            lent: Duration::from_millis(500 * nth),
            borrowed: Duration::ZERO,
            lent_slots: 2,
            borrowed_slots: 0,
        };
        let mut page = Page::default();
        add_to(&mut page, (0..150).map(favours).collect());
        let text = page.into_text();
        assert!(text.contains("# TYPE mutirao_loan_slot_seconds_total counter\n"), "{text}");
        assert!(text.contains(r#"_seconds_total{peer="m149",peer_name="a\"}\n",kind="lent"} 74.5"#), "{text}");
        assert_eq!(text.lines().filter(|line| line.starts_with("mutirao_")).count(), 4 * MAX_PARTNERS);
        assert!(!text.contains("\"m49\""));
    }
}
