//! Job ids have the form `<master>-<boot>-<count>`. This module makes them from job numbers, and parses them.

use std::collections::BTreeMap;

use mutirao_state_machine::JobNumber;
use mutirao_wire::{JobId, ServerId};

/// The job ids of one master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Ids {
    /// The beginning of all ids of this master.
    prefix: Box<str>,
    boot: u32,
    /// The beginning of all ids since the last start: everything but the count.
    stem: Box<str>,
    /// The last id that was used, because most ids are soon used again.
    last: Option<(JobNumber, JobId)>,
    /// The number and the id of the job that was started last.
    started: (u64, String),
    /// The ids of copies, which they keep from their first master.
    aliases: BTreeMap<JobNumber, JobId>,
    by_alias: BTreeMap<JobId, JobNumber>,
}

impl Ids {
    /// `boot`: how often the master was started.
    pub(super) fn new(master: &ServerId, boot: u32) -> Ids {
        // Server names may contain blanks, but job ids may not.
        let prefix: String = master.short().chars().map(|c| if c.is_ascii_graphic() { c } else { '_' }).collect();
        Ids {
            stem: format!("{prefix}-{boot}-").into(),
            prefix: prefix.into(),
            boot,
            last: None,
            started: Default::default(),
            aliases: BTreeMap::new(),
            by_alias: BTreeMap::new(),
        }
    }

    /// Gives a job the id that it has at another master.
    pub(super) fn alias(&mut self, number: JobNumber, id: JobId) {
        self.by_alias.insert(id.clone(), number);
        self.aliases.insert(number, id);
    }

    pub(super) fn remove_alias(&mut self, number: JobNumber) {
        if let Some(id) = self.aliases.remove(&number).filter(|id| self.by_alias.get(id) == Some(&number)) {
            self.by_alias.remove(&id);
        }
    }

    pub(super) fn boot(&self) -> u32 {
        self.boot
    }

    /// Remembers the id of this job.
    pub(super) fn remember(&mut self, number: JobNumber, id: JobId) {
        self.last = Some((number, id));
    }

    pub(super) fn id(&self, number: JobNumber) -> JobId {
        if let Some(id) = self.aliases.get(&number) {
            return id.clone();
        }
        if let Some((_, id)) = self.last.as_ref().filter(|(last, _)| *last == number) {
            return id.clone();
        }
        let id = if number.boot() == self.boot {
            joined(&self.stem, number.count())
        } else {
            JobId::new(format!("{}-{}-{}", self.prefix, number.boot(), number.count()))
        };
        id.expect("eight graphic characters and two numbers are an id")
    }

    /// The id of a job that starts. Jobs mostly start in order, and then only the last digit changes.
    pub(super) fn starting(&mut self, number: JobNumber) -> JobId {
        if let Some(id) = self.aliases.get(&number) {
            return id.clone();
        }
        let follows = std::mem::replace(&mut self.started.0, number.0).checked_add(1) == Some(number.0);
        match self.started.1.pop() {
            Some(digit @ '0'..='8') if follows && number.count() > 0 => {
                self.started.1.push(char::from(digit as u8 + 1))
            }
            _ => self.id(number).as_str().clone_into(&mut self.started.1),
        }
        JobId::new(&self.started.1).expect("another digit keeps an id valid")
    }

    /// The number of a job from its id. `None`: the id is not one of this master. The job need not exist any more.
    pub(super) fn place(&self, id: &JobId) -> Option<JobNumber> {
        self.by_alias.get(id).copied().or_else(|| self.parse(id))
    }

    /// The number that this master first gave to the job with this id.
    pub(super) fn parse(&self, id: &JobId) -> Option<JobNumber> {
        if let Some(count) = id.as_str().strip_prefix(&*self.stem) {
            return JobNumber::new(self.boot, decimal(count)?);
        }
        let rest = id.as_str().strip_prefix(&*self.prefix)?.strip_prefix('-')?;
        let (boot, count) = rest.split_once('-')?;
        JobNumber::new(u32::try_from(decimal(boot)?).ok()?, decimal(count)?)
    }
}

/// Joins the stem and the count. Formatting them would be several times slower, and this runs for each job.
fn joined(stem: &str, count: u64) -> Option<JobId> {
    const MOST: usize = 64;
    let mut text = [0; MOST];
    let mut at = MOST;
    let mut rest = count;
    loop {
        at -= 1;
        text[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    let begin = at.checked_sub(stem.len())?;
    text[begin..at].copy_from_slice(stem.as_bytes());
    JobId::new(std::str::from_utf8(&text[begin..]).ok()?)
}

/// Parses a number that has no sign and no leading zeros, so that each job has only one id.
fn decimal(text: &str) -> Option<u64> {
    // Nineteen digits cannot overflow, and no count has more.
    if !(1..=19).contains(&text.len()) || (text.len() > 1 && text.starts_with('0')) {
        return None;
    }
    text.bytes().try_fold(0, |number, byte| byte.is_ascii_digit().then(|| number * 10 + u64::from(byte - b'0')))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_id_is_three_parts_and_leads_back_to_its_number(
            master in "[ -~ç]{1,12}",
            boot in 0..1u32 << 24,
            other in 0..1u32 << 24,
            count in 0..1u64 << 40,
            few in any::<bool>(),
        ) {
            let master = ServerId::new(master).unwrap();
            let mut ids = Ids::new(&master, boot);
            for boot in [boot, other] {
                let number = JobNumber::new(boot, if few { count % 10 } else { count }).unwrap();
                let id = ids.id(number);
                let tail = format!("-{boot}-{}", number.count());
                let head = id.as_str().strip_suffix(&tail).unwrap();
                prop_assert_eq!(head.chars().count(), master.as_str().chars().count().min(8));
                prop_assert_eq!(ids.place(&id), Some(number));
                ids.remember(number, id.clone());
                prop_assert_eq!(ids.id(number), id.clone());
                for wrong in [format!("{head}-{boot}-0{count}"), format!("{head}-0{boot}-1"), format!("{head}-{boot}-")] {
                    let wrong = JobId::new(wrong).unwrap();
                    prop_assert_eq!(ids.place(&wrong), None, "{:?}", wrong);
                }
            }
        }
    }

    #[test]
    fn jobs_start_with_their_own_ids_in_any_order() {
        let mut ids = Ids::new(&ServerId::new("m").unwrap(), 2);
        let in_order = (1..120).map(|count| (2, count));
        for (boot, count) in in_order.chain([(2, 5), (2, 5), (2, 7), (1, 8), (1, 9), (2, 10)]) {
            let number = JobNumber::new(boot, count).unwrap();
            assert_eq!(ids.starting(number).as_str(), format!("m-{boot}-{count}"));
        }
    }
}
