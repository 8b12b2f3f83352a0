//! The habits of classroom programs as plain data, and how a seed combines them.

use std::fmt;
use std::ops::RangeInclusive;

use mutirao_sorted::Order;

/// A generation of the classroom's protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Generation {
    Of2025_2,
    Of2026_1,
    Of2026_2,
}

/// Declares [`Habit`] and its table. Each row gives the generations that know the habit, and whether it is a mistake.
macro_rules! habits {
    ($($(#[$doc:meta])* $name:ident: $generations:expr, $is_mistake:expr;)*) => {
        /// One way in which a program differs from the plainest reading of its plan.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Habit {
            $($(#[$doc])* $name,)*
        }
        const TABLE: &[(Habit, &[Generation], bool)] = &[$((Habit::$name, $generations, $is_mistake),)*];
    };
}

const ALL: &[Generation] = &[Generation::Of2025_2, Generation::Of2026_1, Generation::Of2026_2];
const OLDER: &[Generation] = &[Generation::Of2025_2, Generation::Of2026_1];
const ENVELOPES: &[Generation] = &[Generation::Of2026_1, Generation::Of2026_2];
const OF_2025_2: &[Generation] = &[Generation::Of2025_2];
const OF_2026_1: &[Generation] = &[Generation::Of2026_1];
const OF_2026_2: &[Generation] = &[Generation::Of2026_2];
const MISTAKE: bool = true;
const ALLOWED: bool = false;

habits! {
    // Masters and workers.
    /// Takes the bytes of one read for one message.
    OneReadOneMessage: ALL, MISTAKE;
    /// Handles the first line of a read, and drops the rest.
    FirstLineOnly: ALL, MISTAKE;
    /// Ends its messages without a newline, and understands such messages.
    NoNewline: OLDER, MISTAKE;
    /// Closes the connection after a line that it does not know.
    ClosesOnUnknown: ALL, MISTAKE;
    /// Writes and reads envelopes only in upper case.
    UpperCase: OF_2026_1, MISTAKE;
    /// Writes and reads the keys inside `payload` only in upper case.
    UpperCasePayload: OF_2026_1, MISTAKE;
    /// Writes keys and control words in lower case, and reads both cases.
    LowerCase: OLDER, MISTAKE;
    /// Writes and reads `worker_uuid`, `master_uuid`, and hosts and ports in place of addresses.
    OwnKeys: OF_2026_1, MISTAKE;
    NoRequestId: OF_2026_1, MISTAKE;
    /// Adds a key of its own to each message.
    ExtraKeys: OLDER, ALLOWED;
    /// Adds a key of its own to each payload.
    ExtraPayloadKeys: OF_2026_2, MISTAKE;
    /// Gives 127.0.0.1 as its own address.
    AnnouncesLoopback: OLDER, MISTAKE;
    /// Workers listen at a port, and masters call them there to give orders.
    DialsWorkers: OLDER, ALLOWED;
    /// The assignment epoch does not rise with a loan.
    KeepsEpoch: OF_2026_2, MISTAKE;

    // Masters.
    ClosesAfterAnswer: OLDER, MISTAKE;
    /// Does not answer a heartbeat that names another master.
    RefusesOtherNames: OLDER, MISTAKE;
    /// Sends a task after the answer to a heartbeat, whoever has sent that.
    TaskAfterHeartbeat: OLDER, MISTAKE;
    /// Closes the connection after a heartbeat of anybody but a worker.
    HeartbeatsOfWorkersOnly: OF_2026_2, ALLOWED;
    /// Knows only registrations and heartbeats.
    OnlySprintOne: OF_2026_2, ALLOWED;
    /// Never gives out the task of a lost worker again.
    ForgetsTasks: ALL, MISTAKE;
    /// Draws USER from three names.
    RepeatsUsers: OLDER, ALLOWED;
    NoAck: ALL, MISTAKE;
    /// Says nothing in place of NO_TASK, and pushes the next task or order.
    SilentWhenEmpty: OLDER, MISTAKE;
    /// Sends orders at once, and not as the answer to the next request.
    PushesOrders: OLDER, ALLOWED;
    /// Pushes orders on the newest connection that has named the worker, which may be that of its heartbeats.
    OrdersOnNewestLink: OF_2025_2, ALLOWED;

    // Masters that lend.
    AlwaysRefuses: ALL, MISTAKE;
    /// Promises a worker that does not exist, beside the real ones.
    PromisesMore: OLDER, MISTAKE;
    NeverRedirects: ALL, MISTAKE;
    /// Sends the redirect to the master that has asked, and not to the worker.
    RedirectsTheAsker: ALL, MISTAKE;
    EmptyRedirect: OLDER, MISTAKE;
    /// Reads the asker's address only from `host` and `port`, and otherwise takes that of the connection.
    ReadsHostAndPort: OF_2026_1, MISTAKE;
    /// Never lends a worker a second time.
    KeepsLentMark: ALL, MISTAKE;
    /// Names itself as `target_master` of its offer.
    NamesItselfTarget: OF_2026_2, MISTAKE;

    // Masters that borrow.
    /// Asks for help without its address, as the plan shows it.
    AsksWithoutAddress: OF_2026_1, ALLOWED;
    /// Does not answer `register_temporary_worker`, for which the plan has no answer.
    IgnoresRegistration: OF_2026_1, ALLOWED;
    RefusesOtherGroups: OF_2026_2, MISTAKE;
    /// Can only return a worker whose SERVER_UUID is the id from the heartbeats of its neighbour.
    FindsOwnerById: OF_2025_2, ALLOWED;
    /// Gives its own address as the way home.
    ReleasesToItself: OLDER, MISTAKE;
    /// Gives an empty address as the way home.
    EmptyRelease: OLDER, MISTAKE;
    /// Repeats COMMAND_RELEASE to the owner, and never tells the worker.
    TellsOnlyTheOwner: OF_2025_2, MISTAKE;
    NeverReleases: ALL, MISTAKE;
    /// Does not tell the owner of a return.
    NoNotice: ALL, MISTAKE;

    // Workers.
    ConnectionPerCycle: OLDER, ALLOWED;
    /// Asks once on each connection, and then waits for what is pushed.
    AsksOnce: OF_2025_2, ALLOWED;
    /// Says `"SERVER_UUID":null` at home.
    NullOwner: OLDER, MISTAKE;
    /// Says `"SERVER_UUID":""` at home.
    EmptyOwner: OLDER, MISTAKE;
    /// Neither registers at a borrower nor names its owner there.
    NamesNoOwner: OLDER, MISTAKE;
    /// Sends null as the epoch of its heartbeats.
    NullEpoch: OF_2026_2, MISTAKE;
    /// Reports each task with the STATUS `ERROR`.
    StatusError: OLDER, MISTAKE;
    /// Answers NO_TASK with a NOK that names no worker.
    StrayResult: OF_2025_2, MISTAKE;
    /// Closes its connection in the middle of its first task, as if it were restarted.
    DropsFirstTask: ALL, ALLOWED;
    /// Ignores an order while it works or waits for an ACK.
    MissesOrders: OLDER, MISTAKE;
    /// Sends ALIVE right behind its registration.
    RegistersAndAsks: OF_2026_1, ALLOWED;
    NoPause: ALL, MISTAKE;
    StaysWithDeadBorrower: ALL, MISTAKE;

    // Only `Habits::with_some` draws the habits from here on.
    /// The master answers no heartbeat.
    IgnoresHeartbeats: OLDER, MISTAKE;
    /// Gives 0.0.0.0 as its own address.
    AnnouncesAnyAddress: OLDER, MISTAKE;
    /// Puts a prefix before its request ids.
    IdsWithPrefix: ENVELOPES, MISTAKE;
    /// The master returns its first guests while tasks still wait, and then asks again.
    ReleasesEarly: ALL, MISTAKE;
    /// The master sends a task right behind an order to leave.
    TaskBehindOrder: OLDER, MISTAKE;
    /// A borrowed worker registers again in place of each ALIVE.
    RegistersEachCycle: OF_2026_1, MISTAKE;
    /// All workers of the team have one id.
    SharedIdentity: ALL, MISTAKE;

    // What a checker can trip over by itself.
    /// The master has an entry for each connection that names a worker, and pushes tasks into it unasked.
    PushesToEveryName: OLDER, ALLOWED;
    /// The master does not notice that the connection of an idle worker has ended. What it pushes there is gone.
    KeepsDeadSockets: OLDER, ALLOWED;
    /// The master forgets a worker, and its owner, when the worker's connection ends.
    ForgetsClosedWorkers: OLDER, ALLOWED;
    /// The master takes each QUERY with USER for a client's new task.
    QueryWithUserIsTask: OLDER, ALLOWED;
    /// The master hears workers on one port and masters on another. Whoever runs it keeps the two apart.
    PortForWorkers: OLDER, ALLOWED;
    /// The master asks for help only while more than 14 tasks wait, and releases only workers that it was offered.
    ReleasesOnlyInvited: OLDER, ALLOWED;
    /// The master calls an offered worker at its address, and tells it to come.
    CallsOfferedWorker: OF_2026_1, ALLOWED;
    /// After a registration, the master answers only heartbeats.
    HangsAtRegistration: OF_2026_1, MISTAKE;
    /// The worker loses the first order that it gets.
    LosesFirstOrder: OLDER, ALLOWED;

    // What shows only after a while.
    /// The master sends KEEPALIVE every 10 s to each worker that waits.
    SendsKeepalive: OLDER, ALLOWED;
    /// The same with a word of its own.
    SendsPing: OLDER, ALLOWED;
    /// The master closes the connection after a heartbeat that names no worker.
    ClosesOnNameless: OLDER, MISTAKE;
}

const FIRST_OF_MORE: Habit = Habit::IgnoresHeartbeats;

fn known_to(generation: Generation) -> impl Iterator<Item = Habit> {
    TABLE.iter().filter(move |row| row.1.contains(&generation)).map(|row| row.0)
}

impl Habit {
    /// Whether the habit breaks the plan of the course. Others are choices that the plan leaves open.
    pub(crate) fn is_mistake(self) -> bool {
        TABLE[self as usize].2
    }
}

/// The habits of one team, which its master and its workers share. Each ignores those of the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Habits {
    pub(crate) generation: Generation,
    pub(crate) list: Vec<Habit>,
}

impl Habits {
    /// The team of a seed. Its generation is `seed % 3`, and it has up to eight habits.
    pub(crate) fn draw(seed: u64) -> Habits {
        let generation = ALL[(seed % 3) as usize];
        let known: Vec<Habit> = known_to(generation).filter(|habit| *habit < FIRST_OF_MORE).collect();
        let count = mix(seed) % (known.len() as u64 / 5 + 1).min(9);
        let pick = |nth| known[(mix(mix(seed) ^ nth) % known.len() as u64) as usize];
        let mut list: Vec<Habit> = (0..count).map(pick).collect();
        list.order();
        list.dedup();
        // A program has one spelling.
        let spellings = [Habit::UpperCase, Habit::UpperCasePayload, Habit::LowerCase];
        list.dedup_by(|one, other| spellings.contains(one) && spellings.contains(other));
        Habits { generation, list }
    }

    /// Adds each of the rarer mistakes, which [`Habits::draw`] leaves out, to one team in ten.
    pub(crate) fn with_more(self, seed: u64) -> Habits {
        self.with_some(seed, FIRST_OF_MORE..=Habit::SharedIdentity, 10)
    }

    /// Adds each of these habits to one team in `teams`.
    pub(crate) fn with_some(mut self, seed: u64, habits: RangeInclusive<Habit>, teams: u64) -> Habits {
        let is_drawn = |habit: &Habit| habits.contains(habit) && mix(mix(!seed) ^ *habit as u64).is_multiple_of(teams);
        self.list.extend(known_to(self.generation).filter(is_drawn));
        self
    }

    pub(crate) fn has(&self, habit: Habit) -> bool {
        self.list.contains(&habit)
    }
}

impl fmt::Display for Habits {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mistakes, allowed): (Vec<Habit>, Vec<Habit>) = self.list.iter().partition(|habit| habit.is_mistake());
        write!(out, "{:?} with the mistakes {mistakes:?} and the habits {allowed:?}", self.generation)
    }
}

/// The finalizer of SplitMix64, which turns neighbouring numbers into unrelated ones.
pub(super) fn mix(number: u64) -> u64 {
    let mut number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}
