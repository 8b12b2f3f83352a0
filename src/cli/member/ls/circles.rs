//! The circle tables in `mutirao member ls`. Each member lab gets one row, regardless of how many masters either lab
//! has.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_wire::text::one_line;
use mutirao_wire::time::age_text;
use serde::Serialize;

use super::{MasterListing, MemberRow, colour};
use crate::cli::all_masters::MasterAnswer;
use crate::cli::loan::totals::slot_time;
use crate::cli::output::command_output::OutputStyle;
use crate::cli::output::table::{self, TableColumns};

const COLUMNS: TableColumns = TableColumns {
    titles: &["MEMBER", "ROLE", "ADDRESS", "STATUS", "HERE", "THERE", "LENT", "BORROWED", "SEEN"],
    numbers: &[4, 5, 6, 7, 8],
    droppable: &[1, 2, 8],
    coloured: Some((3, colour)),
};

const LEGEND: &str = "HERE: their jobs on our workers. THERE: ours on theirs. LENT, BORROWED: slot time.";

/// The fields that only circle members have.
#[derive(Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct CircleMemberStats {
    circle: String,
    /// How many of this master's jobs are running in the member's lab.
    running_there: u32,
    /// The slot time lent to and borrowed from the member, summed over all masters.
    lent_ms: u64,
    borrowed_ms: u64,
}

impl CircleMemberStats {
    pub(super) fn new(circle: &str, running_there: u32) -> CircleMemberStats {
        CircleMemberStats { circle: circle.to_owned(), running_there, lent_ms: 0, borrowed_ms: 0 }
    }
}

/// Adds each master's lending totals to the rows of the circle members.
pub(super) fn add_credits(members: &mut [MemberRow], parts: &[MasterAnswer<MasterListing>]) {
    for credit in parts.iter().flat_map(|part| &part.answer.credits) {
        // The id of a neighbour begins with the name that this lab has given it.
        let Some((name, _)) = credit.peer.as_str().split_once('/') else { continue };
        for sums in members.iter_mut().filter(|member| member.name == name).flat_map(|member| &mut member.in_circle) {
            sums.lent_ms = sums.lent_ms.saturating_add(credit.lent.as_millis() as u64);
            sums.borrowed_ms = sums.borrowed_ms.saturating_add(credit.borrowed.as_millis() as u64);
        }
    }
}

/// The rows for one member lab of a circle: one for each pair of a local master and a master of that lab. Connected
/// pairs come first.
type MemberEntries<'a> = Vec<(&'a MemberRow, &'a CircleMemberStats)>;

fn is_connected(member: &MemberRow) -> bool {
    member.status == "ALIVE"
}

/// Formats one section of output lines per circle.
pub(super) fn paragraphs(all: &[MemberRow], style: OutputStyle) -> Vec<Vec<String>> {
    let mut entries = Vec::from_iter(all.iter().filter_map(|member| Some((member, member.in_circle.as_ref()?))));
    entries.sort_by_key(|(member, _)| !is_connected(member));
    let mut circles = BTreeMap::<&str, BTreeMap<&str, MemberEntries<'_>>>::new();
    for (member, stats) in entries {
        circles.entry(&stats.circle).or_default().entry(&member.name).or_default().push((member, stats));
    }
    circles.into_iter().map(|(name, members)| paragraph(name, members.into_values().collect(), style)).collect()
}

fn paragraph(circle: &str, members: Vec<MemberEntries<'_>>, style: OutputStyle) -> Vec<String> {
    let (on, off): (Vec<_>, Vec<_>) = members.iter().partition(|links| is_connected(links[0].0));
    let rows = Vec::from_iter(on.iter().chain(&off).map(|links| row(links)));
    let mut lines = vec![one_line(&format!("circle {circle}: {} connected, {} off", on.len(), off.len()))];
    lines.extend(table::grid(&COLUMNS, &rows, style.viewport()));
    lines.push(LEGEND.to_owned());
    // Group members by reason, because many often share one, such as this machine's lending hours.
    let mut reasons = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (member, _) in members.iter().flatten().filter(|(member, _)| is_connected(member) && !member.reason.is_empty())
    {
        reasons.entry(&member.reason).or_default().insert(&member.name);
    }
    for (reason, names) in reasons {
        let who = match Vec::from_iter(names).as_slice() {
            [first, others @ ..] if others.len() > 2 => format!("{first} and {} more", others.len()),
            few => few.join(", "),
        };
        lines.push(one_line(&format!("{who}: {reason}")));
    }
    lines
}

fn row(links: &[(&MemberRow, &CircleMemberStats)]) -> [String; 9] {
    let (member, stats) = links[0];
    [
        member.name.clone(),
        member.role.to_owned(),
        member.address.clone().unwrap_or_default(),
        member.status.to_owned(),
        links.iter().filter_map(|(member, _)| member.running).sum::<u64>().to_string(),
        links.iter().map(|(_, stats)| u64::from(stats.running_there)).sum::<u64>().to_string(),
        slot_time(Duration::from_millis(stats.lent_ms)),
        slot_time(Duration::from_millis(stats.borrowed_ms)),
        member.last_seen_ms.map(Duration::from_millis).map(age_text).unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fifty_members_with_two_masters_each_have_fifty_rows_and_one_note() {
        let link = |number: u32| MemberRow {
            name: format!("desk-{:02}@physics", number / 2),
            status: if number < 5 { "AWAY" } else { "ALIVE" },
            reason: "this master lends no worker now".to_owned(),
            in_circle: Some(CircleMemberStats { lent_ms: 7_200_000, ..CircleMemberStats::new("physics", 1) }),
            ..MemberRow::default()
        };
        let lines = paragraphs(&Vec::from_iter((0..100).map(link)), OutputStyle::for_stdout(false)).concat();
        assert_eq!((lines.len(), lines[0].as_str()), (54, "circle physics: 48 connected, 2 off"));
        assert!(lines[51].starts_with("desk-01@physics") && lines[51].contains("2 h"), "{}", lines[51]);
        assert_eq!(lines[53], "desk-02@physics and 47 more: this master lends no worker now");
    }
}
