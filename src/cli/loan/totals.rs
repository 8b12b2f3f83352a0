//! `mutirao loan ls --totals`: shows the slot time that a master has lent to and borrowed from each other master.

use std::cmp::Reverse;
use std::time::Duration;

use mutirao_client::ask::{AskError, RequestChannel};
use mutirao_client::question::{WithLines, question};
use mutirao_wire::Body;
use mutirao_wire::credit::{CreditTotals, TotalsAnswer, TotalsQuery};
use mutirao_wire::text::one_line;

/// Fetches all pages.
pub(crate) fn fetch_all(connection: &mut dyn RequestChannel) -> Result<WithLines<Vec<CreditTotals>>, AskError> {
    let mut replies = Vec::new();
    let mut all: Vec<CreditTotals> = Vec::new();
    loop {
        let after = all.last().map(|last| last.peer.clone());
        let request = Body::Totals(Box::new(TotalsQuery::after(after.clone())));
        let (line, mut page) = question::<TotalsAnswer>(connection, request, Duration::ZERO)?;
        all.append(&mut page.totals);
        replies.extend(line);
        // Also stop if the cursor has not advanced, to avoid an infinite loop.
        if !page.more || all.last().map(|last| &last.peer) <= after.as_ref() {
            return Ok((replies, all));
        }
    }
}

/// Formats one line per lending partner, sorted by descending slot time.
pub(super) fn listing(mut account: Vec<CreditTotals>) -> String {
    if account.is_empty() {
        return "nothing lent or borrowed yet".to_owned();
    }
    account.sort_by_key(|credit| Reverse(credit.exchanged()));
    let line = |CreditTotals { peer, name, lent, borrowed, .. }: &CreditTotals| {
        let is_ambiguous = name.is_empty() || account.iter().any(|other| other.name == *name && other.peer != *peer);
        let who = if is_ambiguous { format!("{name} {}", peer.tag()) } else { name.clone() };
        format!("{}: lent {}, borrowed {}", one_line(who.trim()), slot_time(*lent), slot_time(*borrowed))
    };
    account.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Formats slot time, rounding down. The largest unit is hours, as is usual for compute time.
pub(crate) fn slot_time(time: Duration) -> String {
    match time.as_secs() {
        0 if time.subsec_millis() > 0 => format!("{} ms", time.subsec_millis()),
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

#[cfg(test)]
mod tests {
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode};
    use mutirao_wire::ServerId;

    use super::*;

    fn credit(peer: &str, name: &str, lent_ms: u64, borrowed_ms: u64) -> CreditTotals {
        CreditTotals {
            peer: ServerId::new(peer).unwrap(),
            name: name.to_owned(),
            lent: Duration::from_millis(lent_ms),
            borrowed: Duration::from_millis(borrowed_ms),
            lent_slots: 0,
            borrowed_slots: 0,
        }
    }

    fn page(peer: &str, more: bool) -> ScriptStep {
        let totals = vec![credit(peer, peer, 1, 1)];
        ScriptStep::Answer(Body::TotalsAnswer(Box::new(TotalsAnswer {
            server_id: ServerId::new("m").unwrap(),
            totals,
            more,
        })))
    }

    #[test]
    fn each_partner_has_a_line_with_units_that_suit_it() {
        let account = vec![
            credit("C", "twin", 250, 0),
            credit("B", "beta", 41 * 3_600_000, 12 * 3_600_000),
            credit("D", "twin", 119_999, 7_199_000),
            credit("E", "\x1b[2J\nx", 0, 0),
        ];
        let expected = [
            "beta: lent 41 h, borrowed 12 h",
            "twin D: lent 119 s, borrowed 119 min",
            "twin C: lent 250 ms, borrowed 0 s",
            "\\u001b[2J x: lent 0 s, borrowed 0 s",
        ];
        assert_eq!(listing(account), expected.join("\n"));
    }

    #[test]
    fn all_pages_are_fetched_and_a_paging_loop_is_broken() {
        let mut script = ScriptedNode::new("a:1", [page("A", true), page("B", false)]);
        assert_eq!(fetch_all(&mut script).unwrap().1.len(), 2);
        assert_eq!(script.requests()[1], Body::Totals(Box::new(TotalsQuery::after(ServerId::new("A")))));
        let mut script = ScriptedNode::new("a:1", (0..9).map(|_| page("A", true)));
        fetch_all(&mut script).unwrap();
        assert_eq!(script.requests().len(), 2);
    }
}
