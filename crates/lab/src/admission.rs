//! Handles `POST /lab` on a master: admits machines that present an invitation, and issues current credentials to
//! members.
//!
//! Requests are idempotent: a key that is already known does not consume an invitation. The handler runs outside the
//! event loop and blocks on the disk. A refusal has the code `UNAUTHORIZED` and changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_auth::{Secret, TokenRequest, TokenRole, fingerprint, unauthorized};
use mutirao_wire::cause::Cause;
use mutirao_wire::{ErrorAnswer, ErrorCode};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::circles::{CircleGreeting, Circles, serving};
use crate::clones::{self, CloneStatus};
use crate::contacts::MachineInfo;
use crate::home::LabHome;
use crate::invitation::IssuedInvitations;
use crate::names::NamePicker;
use crate::profile::{MasterAddresses, MemberProfile};
use crate::proof::{LabProof, MemberProof};
use crate::roster::{LabRoster, MemberRole, RosterMember, parse_name};
use crate::{CredentialError, LabResult, renewal};

/// One day, in seconds.
pub const DAY: u64 = 86_400;

/// The lifetime of a token. On a client machine, tokens are renewed only when a command starts, so a command that runs
/// this long loses its token unless another is run there in the meantime.
const TOKEN_TTL: Duration = Duration::from_secs(365 * DAY);

/// The body of `POST /lab`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AdmissionRequest {
    pub proof: MemberProof,
    #[serde(rename = "about")]
    pub info: MachineInfo,
    /// A login node's query for the number of jobs waiting for Slurm. The caller of [`handle_request`] adds the reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slurm: Option<Value>,
    /// The secret of an invitation.
    pub invitation: String,
    /// The name that the machine requests.
    pub name: String,
    /// Proof of the machine's previous membership, which lets it keep its name.
    pub previous: Option<MemberProof>,
    /// The private key for `previous`.
    #[serde(skip)]
    pub previous_key: Option<String>,
    /// Requests a membership in addition to `previous`, instead of replacing it.
    pub clone: bool,
    /// The [id](clones::machine_id) of a worker's machine, used to detect clones.
    #[serde(rename = "place")]
    pub machine_id: Option<String>,
    /// Whether the sender is leaving the lab.
    pub leaves: bool,
    /// Proof of the identity of a neighbouring lab.
    pub lab: Option<LabProof>,
    /// The contents of `ca.pem` and `ca.key`, used to create the `lab` proof.
    #[serde(skip)]
    pub ca_files: Option<(String, String)>,
    /// For a request from a neighbouring lab: whether the sender already allows the receiving lab to connect to it.
    #[serde(rename = "called")]
    pub accepts_connection: bool,
    /// The sender's addresses, if it is a master.
    pub addresses: Vec<String>,
    /// Always true, like `knows_users`. Neither is read here, but admission also works with masters of other protocol
    /// numbers, which withhold circles and users without them.
    pub knows_circles: bool,
    pub knows_users: bool,
    pub circle: Option<CircleGreeting>,
}

/// A master's response to `POST /lab`.
#[derive(Default, Serialize, Deserialize)]
pub struct AdmissionAnswer {
    /// The id of the responding master.
    pub master: String,
    /// The name of the lab.
    pub lab: String,
    /// The name of the member.
    pub name: String,
    /// See [`RosterMember::machine_user`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine_user: Option<String>,
    pub masters: MasterAddresses,
    /// The reply to a login node's Slurm query.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slurm: Option<Value>,
    /// The contents of the credential files, keyed by file name.
    pub files: BTreeMap<String, String>,
    /// Whether the requesting machine is a clone. `None` if the request has no machine id.
    #[serde(rename = "standing")]
    pub clone_status: Option<CloneStatus>,
    /// The lab's member list, which is only sent to masters.
    pub roster: Option<LabRoster>,
    /// The lab's circles, which are only sent to masters.
    pub circles: Option<Circles>,
    /// The circle's part of the response, if the request came from another member of a circle or asked to join one.
    pub circle: Option<CircleGreeting>,
    /// The requester's member id, if it is a member.
    #[serde(skip)]
    pub member: Option<String>,
}

/// Handles a request that has not been authenticated yet. `revoked` holds the ids of revoked tokens. `record_contact`
/// is called with the id of the member that was served.
pub fn handle_request(
    home: &LabHome,
    body: &Value,
    revoked: &[String],
    record_contact: &dyn Fn(&str, &MachineInfo),
) -> Result<Value, (ErrorAnswer, Cause)> {
    let failure = |code, detail: &str| (ErrorAnswer::new("", code, detail), Cause::Other);
    let request = AdmissionRequest::deserialize(body)
        .map_err(|error| failure(ErrorCode::BadField, &format!("the request body is invalid: {error}")))?;
    match admit(home, &request, revoked, crate::now()) {
        Ok(Ok(answer)) => {
            if let Some(id) = &answer.member {
                record_contact(id, &request.info);
            }
            Ok(json!(answer))
        }
        Ok(Err(refusal @ CredentialError::Revoked)) => Err((unauthorized(refusal.to_string()), Cause::Revoked)),
        Ok(Err(refusal)) => Err((unauthorized(refusal.to_string()), Cause::Other)),
        Err(error) => {
            log::warn!("lab: {error}");
            Err(failure(
                ErrorCode::StoreFailed,
                "the master cannot read or write the lab's files; see its log, and try again",
            ))
        }
    }
}

/// Authenticates the request, admits the sender if it is new, and returns its credentials. The inner error is a
/// refusal.
fn admit(
    home: &LabHome,
    request: &AdmissionRequest,
    revoked: &[String],
    now: u64,
) -> LabResult<Result<AdmissionAnswer, CredentialError>> {
    let _lock = home.lock_for_edit()?;
    let certificate = CertificateDer::from_pem_slice(home.read("cert.pem")?.as_bytes())?;
    let Some(id) = request.proof.verify(&certificate) else {
        let refusal = "the request was not signed for this master's current certificate; try again";
        return Ok(Err(CredentialError::Refused(refusal.to_owned())));
    };
    let lab = request.lab.as_ref().and_then(|proof| proof.verify(&certificate));
    if serving::is_circle_request(home, request)? {
        return serving::serve(home, request, lab.as_deref(), revoked);
    }
    let mut roster: LabRoster = home.load()?;
    // Revoking a member's token revokes the member too, or the next renewal would reissue the token.
    for (id, member) in roster.members.iter_mut() {
        member.revoked |= member.role != MemberRole::Master && revoked.contains(id);
    }
    if !roster.members.contains_key(&id) {
        let mut invitations: IssuedInvitations = home.load()?;
        let previous = request.previous.as_ref().and_then(|proof| proof.verify(&certificate));
        let admitted = if request.clone {
            clones::admit(&roster, &previous.unwrap_or_default(), &request.name)
        } else {
            if let Some(previous) = previous.and_then(|id| roster.members.get_mut(&id)) {
                previous.revoked |= previous.role != MemberRole::Master;
            }
            let names = NamePicker::load(home, &roster, &invitations)?;
            redeem(&mut invitations, &mut roster, &names, request, lab.as_deref(), now)
        };
        match admitted {
            Ok(member) => {
                log::info!("lab: {} has joined as a {}", member.name, member.role.as_str());
                roster.members.insert(id.clone(), member);
            }
            Err(refusal) => return Ok(Err(CredentialError::Refused(refusal))),
        }
        home.save(&invitations)?;
    }
    if let Some(member) = roster.members.get_mut(&id).filter(|member| member.is_unknown_lab()) {
        member.lab.clone_from(&lab);
    }
    // If two labs each connect to the other, each new connection replaces the other one. So the lab with the lower
    // fingerprint stops connecting.
    if let Some(lab) = &lab
        && !roster.members[&id].revoked
        && roster.inbound_name(lab).is_some()
        && home.load::<MemberProfile>()?.fingerprint < *lab
    {
        roster.stop_outbound(lab);
    }
    if request.leaves {
        renewal::end_membership(home, &mut roster, &id)?;
    }
    let member = roster.members.get_mut(&id).expect("it is known or was just added");
    if member.role == MemberRole::Master && !member.revoked && !request.addresses.is_empty() {
        member.addresses.clone_from(&request.addresses);
    }
    let member = member.clone();
    home.save(&roster)?;
    if member.revoked {
        return Ok(Err(CredentialError::Revoked));
    }
    let is_master = member.role == MemberRole::Master;
    let mut files = if is_master { BTreeMap::new() } else { issue_tokens(home, &id, &member, now)? };
    for name in if is_master { &["ca.pem", "ca.key", "secret"][..] } else { &["ca.pem"] } {
        files.insert((*name).to_owned(), home.read(name)?);
    }
    Ok(Ok(AdmissionAnswer {
        master: home.load::<MemberProfile>()?.id(),
        lab: roster.name.clone(),
        name: member.name,
        machine_user: member.machine_user,
        masters: roster.masters(),
        slurm: None,
        files,
        clone_status: request.machine_id.as_ref().map(|machine_id| clones::record_request(&id, machine_id, now)),
        roster: is_master.then_some(roster),
        circles: is_master.then(|| home.load()).transpose()?,
        circle: None,
        member: Some(id),
    }))
}

/// Consumes one use of an invitation. `lab` is the verified fingerprint of a neighbour.
fn redeem(
    invitations: &mut IssuedInvitations,
    roster: &mut LabRoster,
    names: &NamePicker,
    request: &AdmissionRequest,
    lab: Option<&str>,
    now: u64,
) -> Result<RosterMember, String> {
    let refusal = |why: &str| format!("{why}; `mutirao invite` on a master prints a new invitation");
    let invitation = match invitations.invitations.get_mut(&fingerprint(request.invitation.as_bytes())) {
        None if request.invitation.is_empty() => {
            return Err(refusal("the master does not know this machine as a member of its lab"));
        }
        None => return Err(refusal("the invitation was revoked, has expired, or comes from another master")),
        Some(invitation) => invitation,
    };
    invitation.check(now).map_err(|why| refusal(&why.to_string()))?;
    // Somebody else may have joined under this name since the invitation was made.
    if invitation.role == MemberRole::Client || invitation.is_personal {
        roster.check_name(&invitation.name, invitation.role).map_err(|why| refusal(&why.to_string()))?;
    }
    invitation.uses -= 1;
    let name = match invitation.role {
        MemberRole::User if !invitation.is_personal => names.for_user(roster, &invitation.name),
        MemberRole::Client | MemberRole::User => invitation.name.clone(),
        MemberRole::Neighbour => roster.admit_neighbour(&invitation.name, lab, request.accepts_connection)?,
        MemberRole::Worker | MemberRole::Master => names.for_machine(roster, &parse_name(&request.name)?),
    };
    let is_sandboxed = invitation.role == MemberRole::Worker && !invitation.is_trusted;
    let machine_user = is_sandboxed.then(|| roster.new_machine_user(&name));
    Ok(RosterMember { name, role: invitation.role, machine_user, ..RosterMember::default() })
}

/// Issues a member's tokens, keyed by file name. The tokens only change once a day, so the files rarely need rewriting.
pub(crate) fn issue_tokens(
    home: &LabHome,
    id: &str,
    member: &RosterMember,
    now: u64,
) -> LabResult<BTreeMap<String, String>> {
    let secret = Secret::read(home.path("secret"))?;
    let claims = |role, methods: &[&str]| {
        let subject = Some(member.machine_user.as_ref().unwrap_or(&member.name).clone());
        let methods = methods.iter().map(ToString::to_string).collect();
        let request = TokenRequest { subject, methods, ttl: TOKEN_TTL, ..TokenRequest::new(role) };
        request.claims(now - now % DAY).map(|mut claims| {
            claims.id = id.to_owned();
            claims.machine_user.clone_from(&member.machine_user);
            claims
        })
    };
    let worker = ("token", secret.sign(&claims(TokenRole::Worker, &[])?)?);
    let client = ("client.token", secret.sign(&claims(TokenRole::Client, &["*", "shell.*"])?)?);
    let sandboxed = || secret.sign_for_user(claims(TokenRole::Client, &[])?, Vec::new(), true);
    let tokens = match member.role {
        MemberRole::Neighbour => match &member.circle {
            Some(circle) => vec![("token", secret.sign_for_circle(&claims(TokenRole::Client, &[])?, circle)?)],
            None => vec![("token", secret.sign_for_neighbour(&claims(TokenRole::Client, &[])?, None, true)?)],
        },
        MemberRole::User => vec![("client.token", sandboxed()?)],
        MemberRole::Worker if member.machine_user.is_some() => vec![worker, ("client.token", sandboxed()?)],
        MemberRole::Client => vec![client],
        MemberRole::Worker => vec![worker, client],
        MemberRole::Master => vec![worker, ("client.token", secret.sign(&claims(TokenRole::Admin, &[])?)?)],
    };
    Ok(tokens.into_iter().map(|(name, token)| (name.to_owned(), format!("{}\n", token.expose()))).collect())
}

#[cfg(test)]
mod tests {
    use mutirao_auth::AnyClaims;
    use mutirao_wire::Token;

    use super::*;
    use crate::invitation::IssuedInvitation;

    fn lab(role: MemberRole, uses: u32) -> (tempfile::TempDir, LabHome) {
        let dir = tempfile::tempdir().unwrap();
        let home = LabHome(dir.path().to_owned());
        Secret::create(home.path("secret")).unwrap();
        home.write("cert.pem", "-----BEGIN CERTIFICATE-----\nYWJj\n-----END CERTIFICATE-----\n").unwrap();
        let is_personal = role == MemberRole::User && uses == 1;
        let invitation = IssuedInvitation {
            role,
            name: "rui".into(),
            uses,
            expires: DAY,
            circle: None,
            is_trusted: false,
            is_personal,
        };
        home.save(&IssuedInvitations { invitations: [(fingerprint(b"open"), invitation)].into_iter().collect() })
            .unwrap();
        (dir, home)
    }

    fn join(home: &LabHome, key: &str, now: u64) -> Result<AdmissionAnswer, CredentialError> {
        let request = AdmissionRequest {
            proof: MemberProof::new(key, b"abc"),
            invitation: "open".into(),
            name: "pc".into(),
            ..AdmissionRequest::default()
        };
        admit(home, &request, &[], now).unwrap()
    }

    #[test]
    fn invitations_have_limited_uses_and_expire_and_a_repeated_request_is_free() {
        let (_dir, home) = lab(MemberRole::Worker, 2);
        assert!(join(&home, "a", DAY).err().unwrap().to_string().contains("expired"));
        assert_eq!(["a", "a", "b"].map(|key| join(&home, key, 0).unwrap().name), ["pc", "pc", "pc-2"]);
        assert!(join(&home, "c", 0).err().unwrap().to_string().contains("already used"));
    }

    #[test]
    fn a_member_is_renewed_after_years_unless_one_of_its_tokens_was_revoked() {
        let (_dir, home) = lab(MemberRole::Neighbour, 1);
        let token =
            |now| AnyClaims::inspect(&Token::new(join(&home, "a", now).unwrap().files.remove("token").unwrap()));
        let first = token(0).unwrap();
        let later = token(1000 * DAY).unwrap();
        assert!(later.expires() > 1300 * DAY && later.id() == first.id());
        assert!(matches!(later, AnyClaims::Neighbour(claims) if claims.sandboxed && claims.name() == "rui"));
        let request = AdmissionRequest { proof: MemberProof::new("a", b"abc"), ..AdmissionRequest::default() };
        let (_, cause) = handle_request(&home, &json!(request), &[first.id().to_owned()], &|_, _| ()).unwrap_err();
        assert_eq!(cause, Cause::Revoked);
        assert_eq!(
            join(&home, "a", 2000 * DAY).err().unwrap().to_string(),
            "the lab has revoked this membership; joining again needs a new invitation"
        );
    }

    #[test]
    fn a_user_stays_sandboxed_after_renewals_and_is_known_to_other_masters() {
        let (_dir, home) = lab(MemberRole::User, 1);
        for now in [0, 1000 * DAY] {
            let mut files = join(&home, "a", now).unwrap().files;
            let claims = AnyClaims::inspect(&Token::new(files.remove("client.token").unwrap())).unwrap();
            assert!(matches!(claims, AnyClaims::User(user) if user.is_sandboxed() && user.name() == "rui"));
            assert_eq!(Vec::from_iter(files.keys()), ["ca.pem"]);
        }
        let invitation = IssuedInvitation {
            role: MemberRole::Master,
            name: "m".into(),
            uses: 1,
            expires: DAY,
            circle: None,
            is_trusted: false,
            is_personal: false,
        };
        home.save(&IssuedInvitations { invitations: [(fingerprint(b"open"), invitation)].into_iter().collect() })
            .unwrap();
        assert_eq!(join(&home, "b", 0).unwrap().roster.unwrap().members.len(), 2);
    }

    /// The sandboxed user that a worker's two tokens name.
    fn machine_user_in(mut answer: AdmissionAnswer) -> Option<String> {
        let worker = mutirao_auth::inspect(&Token::new(answer.files.remove("token").unwrap())).unwrap();
        let user = match AnyClaims::inspect(&Token::new(answer.files.remove("client.token").unwrap())).unwrap() {
            AnyClaims::User(user) if user.is_sandboxed() => Some(user.name().to_owned()),
            _ => None,
        };
        assert_eq!([&worker.machine_user, &answer.machine_user], [&user; 2]);
        user
    }

    #[test]
    fn a_plain_worker_and_its_clone_are_separate_sandboxed_users_also_after_renewals() {
        let (_dir, home) = lab(MemberRole::Worker, 1);
        let user = machine_user_in(join(&home, "a", 0).unwrap()).unwrap();
        assert!(user.starts_with("pc-"), "{user}");
        assert_eq!(machine_user_in(join(&home, "a", 1000 * DAY).unwrap()), Some(user.clone()));
        let request = AdmissionRequest {
            proof: MemberProof::new("b", b"abc"),
            previous: Some(MemberProof::new("a", b"abc")),
            clone: true,
            name: "Ünusual.Name_of_a_long_machine_".into(),
            ..AdmissionRequest::default()
        };
        assert_ne!(machine_user_in(admit(&home, &request, &[], 0).unwrap().unwrap()).unwrap(), user);
        assert!(home.load::<LabRoster>().unwrap().check_name(&user, MemberRole::User).is_err());
    }

    #[test]
    fn an_earlier_releases_worker_stays_trusted_but_its_unused_invitation_is_plain() {
        let (_dir, home) = lab(MemberRole::Worker, 1);
        let member = json!({"name": "old", "role": "worker", "revoked": false, "addresses": []});
        let members = json!({crate::proof::member_id("a"): member});
        let roster = json!({"format": 1, "name": "lab", "members": members, "inviters": {}, "generation": [0, ""]});
        home.write("roster.json", &roster.to_string()).unwrap();
        let invitation = json!({"role": "worker", "name": "i", "uses": 1, "expires": DAY});
        let invitations = json!({"format": 1, "invitations": {fingerprint(b"open"): invitation}});
        home.write("invitations.json", &invitations.to_string()).unwrap();
        assert_eq!(["a", "b"].map(|key| machine_user_in(join(&home, key, 0).unwrap()).is_some()), [false, true]);
    }

    #[test]
    fn two_masters_that_cannot_reach_each_other_give_no_two_users_the_same_name() {
        let profiles = ["first", "second"].map(|key| MemberProfile { key: key.into(), ..MemberProfile::default() });
        let mut roster = LabRoster { name: "first".into(), ..LabRoster::default() };
        for profile in &profiles {
            roster.members.insert(profile.id(), RosterMember { name: profile.key.clone(), ..RosterMember::default() });
        }
        let tagged = format!("rui-m{:.5}", profiles[1].id());
        for (profile, stem) in profiles.iter().zip(["rui", &tagged]) {
            let (_dir, home) = lab(MemberRole::User, 2);
            home.save(profile).unwrap();
            home.save(&roster).unwrap();
            let names = ["a", "a", "b"].map(|key| join(&home, key, 0).unwrap().name);
            assert_eq!(names, [stem, stem, &format!("{stem}-2")]);
        }
    }

    #[test]
    fn a_user_never_shares_a_name_with_another_role() {
        use MemberRole::*;
        for (first, second, is_admitted) in [
            (User, User, true),
            (Client, Client, true),
            (Client, User, false),
            (Worker, User, false),
            (User, Client, false),
        ] {
            let (_dir, home) = lab(second, 1);
            let mut roster = LabRoster::default();
            roster
                .members
                .insert("x".into(), RosterMember { name: "rui".into(), role: first, ..RosterMember::default() });
            home.save(&roster).unwrap();
            assert_eq!(join(&home, "a", 0).is_ok(), is_admitted, "{first:?}, then {second:?}");
        }
    }

    #[test]
    fn only_a_master_gets_the_secret_the_ca_key_and_the_roster() {
        for role in MemberRole::ALL {
            let (_dir, home) = lab(role, 1);
            let AdmissionAnswer { files, roster, .. } = join(&home, "a", 0).unwrap();
            let got = [files.contains_key("secret"), files.contains_key("ca.key"), roster.is_some()];
            assert_eq!(got, [role == MemberRole::Master; 3]);
        }
    }
}
