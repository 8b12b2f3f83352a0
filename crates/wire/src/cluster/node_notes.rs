//! The keys of an entry in the answer to `NODES` for which the published [`NodeEntry`] has no fields.

use crate::declaration::declare::{Flat, Sparse, declare, maybe, words};
use crate::declaration::parts::JsonParts;
use crate::{Address, NodeEntry, Status};

words! {
    /// One of the values of a load.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum LoadField of "the key of a value of a load" else Other {
        /// The CPU load.
        Cpu = "CPU",
        /// The memory in use.
        Memory = "MEMORY",
        /// The number of waiting jobs.
        Pending = "PENDING",
        /// The number of running jobs.
        Running = "RUNNING",
        /// The number of workers.
        Workers = "WORKERS",
        /// Whether the node is overloaded.
        Saturated = "SATURATED",
        /// A value that this release does not know.
        Other = "OTHER",
    }
}

declare! {
    /// What the registry knows about a peer besides its [`NodeEntry`].
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct NodeNotes {
        /// `STOPPED_CLEANLY`: the peer said goodbye and has not answered since, whether it is LEFT or already TIMEOUT.
        /// Omitted if false.
        pub stopped_cleanly: bool = "STOPPED_CLEANLY" as Sparse,
        /// `UNREPORTED`: the values of the load that the peer has not reported. If the entry has them, they are only
        /// assumed: 50 for `CPU`, and otherwise 0 or false. Omitted if empty.
        pub unreported: Vec<LoadField> = "UNREPORTED" as Sparse,
    }

    /// An entry as it is sent.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ListedNode {
        /// The published part.
        pub entry: NodeEntry = "" as Flat,
        /// The other keys.
        pub notes: NodeNotes = "" as Flat,
    }
}

impl NodeNotes {
    /// Whether the entry's value for this field comes from the peer, and is not merely assumed.
    pub fn has_reported(&self, field: LoadField) -> bool {
        !self.unreported.contains(&field)
    }
}

/// The notes of one registry, by the addresses of its entries. Most entries have none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RegistryNotes(Vec<(Address, NodeNotes)>);

impl RegistryNotes {
    /// Collects the notes from all pages of an answer, given one line per page. Releases before 0.7.0 send none.
    pub fn from_lines(lines: &[impl AsRef<str>]) -> RegistryNotes {
        let read = |line: &str| maybe::<Vec<ListedNode>>(&JsonParts::read(line).ok()?, "NODES").ok()?;
        let listed = lines.iter().filter_map(|line| read(line.as_ref())).flatten();
        listed.map(|ListedNode { entry, notes }| (entry.address, notes)).collect()
    }

    /// The notes about this entry.
    pub fn of(&self, entry: &NodeEntry) -> NodeNotes {
        let found = self.0.iter().find(|(address, _)| *address == entry.address);
        let mut notes = found.map(|(_, notes)| notes.clone()).unwrap_or_default();
        notes.stopped_cleanly |= entry.status == Status::Left;
        notes
    }

    /// The status by which to decide whether something is wrong: LEFT for as long as the peer stays cleanly stopped.
    pub fn status_for_alerts(&self, entry: &NodeEntry) -> Status {
        if entry.status == Status::Timeout && self.of(entry).stopped_cleanly { Status::Left } else { entry.status }
    }
}

impl FromIterator<(Address, NodeNotes)> for RegistryNotes {
    fn from_iter<I: IntoIterator<Item = (Address, NodeNotes)>>(all: I) -> RegistryNotes {
        RegistryNotes(all.into_iter().filter(|(_, notes)| *notes != NodeNotes::default()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cause::ExtraKeys;
    use crate::declaration::declare::FieldValue;
    use crate::{Body, MAX_LINE_BYTES, Message, NodesAnswer, ServerId, decode, encode};

    fn entry(port: usize, reason: &str) -> NodeEntry {
        let fields = format!(r#""ADDRESS":"h:{port}","STATUS":"TIMEOUT","LEARNT":"configured","REASON":"{reason}""#);
        NodeEntry::read_json(&format!(r#"{{"KEY":"k{port}",{fields}}}"#)).unwrap()
    }

    fn transmit(nodes: &[NodeEntry], notes: &RegistryNotes) -> (NodesAnswer, RegistryNotes) {
        let page = NodesAnswer { server_id: ServerId::new("me").unwrap(), nodes: nodes.to_vec(), more: false };
        let mut line = Vec::new();
        encode(&Message::plain(Body::NodesAnswer(Box::new(page)).with(ExtraKeys::Nodes(notes.clone()))), &mut line);
        let line = str::from_utf8(&line).unwrap().trim_end();
        assert!(line.len() <= MAX_LINE_BYTES);
        let Body::NodesAnswer(page) = decode(line.as_bytes()).unwrap().body else { panic!("{line}") };
        (*page, RegistryNotes::from_lines(&[line]))
    }

    fn notes_for(nodes: &[NodeEntry]) -> RegistryNotes {
        let notes = NodeNotes { stopped_cleanly: true, unreported: vec![LoadField::Cpu, LoadField::Workers] };
        nodes.iter().map(|entry| (entry.address.clone(), notes.clone())).collect()
    }

    #[test]
    fn notes_travel_with_their_entries_and_leave_the_published_answer_as_it_is() {
        let nodes = [entry(1, ""), entry(2, "")];
        let (page, notes) = transmit(&nodes, &notes_for(&nodes[1..]));
        assert_eq!((&page.nodes[..], page.more, &notes), (&nodes[..], false, &notes_for(&nodes[1..])));
        assert_eq!(nodes.map(|entry| notes.status_for_alerts(&entry)), [Status::Timeout, Status::Left]);
    }

    #[test]
    fn a_full_page_is_cut_after_an_entry_with_its_notes() {
        let nodes: Vec<NodeEntry> = (1..=crate::NODES_PAGE).map(|port| entry(port, &"x".repeat(2000))).collect();
        let (page, notes) = transmit(&nodes, &notes_for(&nodes));
        assert!(page.more && page.nodes.len() < nodes.len());
        assert_eq!(notes, notes_for(&page.nodes));
    }
}
