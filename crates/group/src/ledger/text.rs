//! The text form of the ledger, used for snapshots: one JSON object with one item per line. Equal ledgers give equal
//! texts.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_wire::{InvalidInput, JsonReader, NewMember, ObjectWriter, RaftId, SettingName, group_id, raft_ids};

use super::apps::LedgerApps;
use super::leases::LeaseTable;
use super::state::Ledger;
use super::workers::WorkerRecords;

/// The current snapshot format. Higher versions are rejected, because they may contain data that this release does not
/// understand.
const FORMAT: u64 = 1;

impl Ledger {
    /// Writes the whole ledger as text.
    pub(crate) fn text(&self) -> String {
        let mut out = Vec::new();
        let mut object = ObjectWriter::begin(&mut out).number("FORMAT", FORMAT).number("INDEX", self.index);
        if let Some((id, name)) = &self.group {
            object = object.text("GROUP_ID", id.as_str()).text("GROUP", name);
        }
        let object = object.number("NEXT_RAFT_ID", self.next_raft_id);
        let object = object.each("MEMBERS", &self.members, |(id, member), out| {
            out.push(b'\n');
            member.fields(ObjectWriter::begin(out).number("RAFT_ID", id.0)).close();
        });
        let object = object.each("LEAVING", &self.leaving, |id, out| out.extend_from_slice(id.to_string().as_bytes()));
        let object = object.each("SETTINGS", &self.settings, |(name, (number, index)), out| {
            out.push(b'\n');
            let object = ObjectWriter::begin(out).text("NAME", name.as_str());
            object.json("VALUE", &name.value(*number)).number("INDEX", *index).close();
        });
        let object = if self.fence_offset > 0 { object.number("AHEAD", self.fence_offset) } else { object };
        self.apps.write(self.workers.write(self.leases.write("LEASES", object))).close();
        String::from_utf8(out).expect("JSON that is made of strings is UTF-8")
    }

    /// Reads a ledger from its text form. The error names the field and the expected value.
    pub(crate) fn restored(text: &str) -> Result<Ledger, String> {
        let object = JsonReader::read(text)?;
        if object.positive("FORMAT")? > FORMAT {
            return Err(format!(
                "`FORMAT`: expected at most {FORMAT}; a newer version wrote this cluster state, so upgrade \
                 mutirao on this master"
            ));
        }
        let group = match object.value("GROUP_ID") {
            Some(_) => Some((group_id(&object, "GROUP_ID")?, object.text("GROUP")?)),
            None => None,
        };
        let ledger = Ledger {
            index: object.number("INDEX")?,
            group,
            members: read_unique(&object, "MEMBERS", |member| {
                Ok((RaftId(member.positive("RAFT_ID")?), NewMember::from_object(member)?))
            })?,
            leaving: raft_ids(&object, "LEAVING")?.into_iter().collect::<BTreeSet<RaftId>>(),
            next_raft_id: object.positive("NEXT_RAFT_ID")?,
            settings: read_unique(&object, "SETTINGS", |setting| {
                let name = setting
                    .parsed("NAME", "a setting that this version knows", |name| SettingName::parse(&name))
                    .map_err(|error| {
                        format!("{error}; it probably comes from a newer version, so upgrade this master")
                    })?;
                Ok((name, (name.read(&setting.json("VALUE"))?, setting.positive("INDEX")?)))
            })?,
            leases: LeaseTable::read("LEASES", &object)?,
            fence_offset: object.number_or_zero("AHEAD")?,
            workers: WorkerRecords::read(&object)?,
            apps: LedgerApps::read(&object)?,
        };
        ledger.check_invariants()?;
        Ok(ledger)
    }
}

/// Reads a list of objects and rejects duplicates.
fn read_unique<K: Ord, V>(
    object: &JsonReader<'_>,
    key: &str,
    read: impl Fn(&JsonReader<'_>) -> Result<(K, V), InvalidInput>,
) -> Result<BTreeMap<K, V>, String> {
    let mut items = BTreeMap::new();
    for text in object.list(key)? {
        let (name, item) =
            JsonReader::read(text).and_then(|item| read(&item)).map_err(|error| format!("`{key}`: {error}"))?;
        if items.insert(name, item).is_some() {
            return Err(format!("`{key}`: damaged data: an entry is listed twice"));
        }
    }
    Ok(items)
}
