//! Answers `POST /lab` at a master: admits the holder of an invitation, and gives members their current credentials.
//!
//! A request can be repeated: a key that is known uses up no invitation. It runs beside the event loop, and waits for
//! the disk. A refusal has the code `UNAUTHORIZED`, and changes nothing.

use std::time::Duration;

use mutirao_auth::{Secret, TokenRequest, TokenRole, fingerprint, unauthorized};
use mutirao_sorted::SortedMap;
use mutirao_wire::cause::Cause;
use mutirao_wire::{ErrorAnswer, ErrorCode, literal};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::card::{Addresses, Card};
use crate::circles::{Circles, Greeting, serving};
use crate::clones::{self, Standing};
use crate::contacts::About;
use crate::home::Home;
use crate::invitation::Offers;
use crate::proof::{LabProof, Proof};
use crate::roster::{Member, Role, Roster, parse_name};
use crate::{CredentialError, Outcome, renewal};

/// In seconds.
pub const DAY: u64 = 86_400;

/// A command that runs for this long on a client, while no other one is typed there, loses its token.
const TOKEN_TTL: Duration = Duration::from_secs(365 * DAY);

/// The body of `POST /lab`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    pub proof: Proof,
    pub about: About,
    /// With this, a login node asks how many jobs wait for Slurm. The caller of [`answer`] adds the reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slurm: Option<Value>,
    /// The secret of an invitation.
    pub invitation: String,
    /// The name that a machine would like to have.
    pub name: String,
    /// Shows as whom the machine has joined before, so that it keeps its name.
    pub previous: Option<Proof>,
    /// The private key for `previous`.
    #[serde(skip)]
    pub previous_key: Option<String>,
    /// Asks for a membership beside `previous`, instead of in its place.
    pub clone: bool,
    /// The [place](clones::place) of a worker's machine.
    pub place: Option<String>,
    /// Ends the membership.
    pub leaves: bool,
    /// Shows which lab a neighbour is.
    pub lab: Option<LabProof>,
    /// The contents of `ca.pem` and `ca.key`, for `lab`.
    #[serde(skip)]
    pub authority_files: Option<(String, String)>,
    /// Whether the lab that is asked may call this neighbour already.
    pub called: bool,
    /// Where a master can be reached.
    pub addresses: Vec<String>,
    /// False from releases without circles.
    pub knows_circles: bool,
    pub circle: Option<Greeting>,
}

/// What a master gives to a member.
#[derive(Default, Serialize, Deserialize)]
pub struct Answer {
    /// The id of the master that answers.
    pub master: String,
    /// The name of the lab.
    pub lab: String,
    /// The name of the member.
    pub name: String,
    pub masters: Addresses,
    /// The answer to the question of a login node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slurm: Option<Value>,
    /// Credentials, by the names of their files.
    pub files: SortedMap<String, String>,
    /// Whether the asking machine is a clone. `None` if its request names no place.
    pub standing: Option<Standing>,
    /// Only for masters.
    pub roster: Option<Roster>,
    /// Only for masters.
    pub circles: Option<Circles>,
    /// The answer to a greeting, or to an invitation to a circle.
    pub circle: Option<Greeting>,
    /// The id of the member that was served, if the asker is one.
    #[serde(skip)]
    pub member: Option<String>,
}

/// Answers a request whose sender nobody has checked. `revoked`: the ids of the tokens that the node refuses.
/// `note_contact` gets the id of a member that was served.
pub fn answer(
    home: &Home,
    body: &Value,
    revoked: &[String],
    note_contact: &dyn Fn(&str, &About),
) -> Result<Value, (ErrorAnswer, Cause)> {
    let failure = |code, detail: &str| (ErrorAnswer::new("", code, detail), Cause::Other);
    let request = Request::deserialize(body)
        .map_err(|error| failure(ErrorCode::BadField, &format!("the body is invalid: {error}")))?;
    match admit(home, &request, revoked, crate::now()) {
        Ok(Ok(answer)) => {
            if let Some(id) = &answer.member {
                note_contact(id, &request.about);
            }
            Ok(json!(answer))
        }
        Ok(Err(refusal @ CredentialError::Revoked)) => Err((unauthorized(refusal.to_string()), Cause::Revoked)),
        Ok(Err(refusal)) => Err((unauthorized(refusal.to_string()), Cause::Other)),
        Err(error) => {
            log::warn!("lab: {error}");
            Err(failure(ErrorCode::StoreFailed, "the master cannot use its files; see its log, and try again"))
        }
    }
}

/// The inner error is a refusal.
fn admit(home: &Home, request: &Request, revoked: &[String], now: u64) -> Outcome<Result<Answer, CredentialError>> {
    let _editing = home.edit()?;
    let certificate = CertificateDer::from_pem_slice(home.read("cert.pem")?.as_bytes())?;
    let Some(id) = request.proof.member(&certificate) else {
        let refusal = "the proof is not for the current certificate of this master; try again";
        return Ok(Err(CredentialError::Refused(refusal.to_owned())));
    };
    let lab = request.lab.as_ref().and_then(|proof| proof.lab(&certificate));
    if serving::concerns(home, request)? {
        return serving::serve(home, request, lab.as_deref(), revoked);
    }
    let mut roster: Roster = home.load()?;
    // Whoever revokes a token of a member must not see it come back with the next renewal.
    for (id, member) in roster.members.iter_mut() {
        member.revoked |= member.role != Role::Master && revoked.contains(id);
    }
    if !roster.members.contains_key(&id) {
        let mut offers: Offers = home.load()?;
        let previous = request.previous.as_ref().and_then(|proof| proof.member(&certificate));
        let admitted = if request.clone {
            clones::admit(&roster, &previous.unwrap_or_default(), &request.name)
        } else {
            if let Some(previous) = previous.and_then(|id| roster.members.get_mut(&id)) {
                previous.revoked |= previous.role != Role::Master;
            }
            redeem(&mut offers, &mut roster, request, lab.as_deref(), now)
        };
        match admitted {
            Ok(member) => {
                log::info!("lab: {} has joined as a {}", member.name, member.role.as_str());
                roster.members.insert(id.clone(), member);
            }
            Err(refusal) => return Ok(Err(CredentialError::Refused(refusal))),
        }
        home.save(&offers)?;
    }
    if let Some(member) = roster.members.get_mut(&id).filter(|member| member.is_unknown_lab()) {
        member.lab.clone_from(&lab);
    }
    // If each of two labs calls the other, their connections displace each other. One of them gives way.
    if let Some(lab) = &lab
        && !roster.members[&id].revoked
        && roster.caller(lab).is_some()
        && home.load::<Card>()?.fingerprint < *lab
    {
        roster.stop_calling(lab);
    }
    if request.leaves {
        renewal::end_membership(home, &mut roster, &id)?;
    }
    let member = roster.members.get_mut(&id).expect("it is known or was just added");
    if member.role == Role::Master && !member.revoked && !request.addresses.is_empty() {
        member.addresses.clone_from(&request.addresses);
    }
    let member = member.clone();
    home.save(&roster)?;
    if member.revoked {
        return Ok(Err(CredentialError::Revoked));
    }
    let is_master = member.role == Role::Master;
    let mut files = if is_master { SortedMap::new() } else { tokens(home, &id, &member, now)? };
    for name in if is_master { &["ca.pem", "ca.key", "secret"][..] } else { &["ca.pem"] } {
        files.insert((*name).to_owned(), home.read(name)?);
    }
    Ok(Ok(Answer {
        master: home.load::<Card>()?.id(),
        lab: roster.name.clone(),
        name: member.name,
        masters: roster.masters(),
        slurm: None,
        files,
        standing: request.place.as_ref().map(|place| clones::hear(&id, place, now)),
        // An earlier release would take the members of circles for invited neighbours.
        roster: is_master.then(|| if request.knows_circles { roster } else { roster.without_circles() }),
        circles: is_master.then(|| home.load()).transpose()?,
        circle: None,
        member: Some(id),
    }))
}

/// Uses an invitation once. `lab`: the fingerprint that a neighbour has proved.
fn redeem(
    offers: &mut Offers,
    roster: &mut Roster,
    request: &Request,
    lab: Option<&str>,
    now: u64,
) -> Result<Member, String> {
    let refusal = |why: &str| format!("{why}; `node invite` on a master prints a new invitation");
    let offer = match offers.invitations.get_mut(&fingerprint(request.invitation.as_bytes())) {
        None if request.invitation.is_empty() => return Err(refusal("the master does not know this member")),
        None => return Err(refusal("the invitation was revoked, has expired, or comes from another master")),
        Some(offer) => offer,
    };
    offer.check(now).map_err(|why| refusal(&why))?;
    offer.uses -= 1;
    let name = match offer.role {
        Role::Client => offer.name.clone(),
        Role::Neighbour => roster.welcome(&offer.name, lab, request.called)?,
        Role::Worker | Role::Master => roster.free_name(&parse_name(&request.name)?),
    };
    Ok(Member { name, role: offer.role, ..Member::default() })
}

/// The tokens of a member, by the names of their files. They change once a day, so that files are seldom written.
pub(crate) fn tokens(home: &Home, id: &str, member: &Member, now: u64) -> Outcome<SortedMap<String, String>> {
    let secret = Secret::read(home.path("secret"))?;
    let claims = |role, methods: &[&str]| {
        let subject = Some(member.name.clone());
        let methods = methods.iter().map(ToString::to_string).collect();
        let request = literal!(TokenRequest { subject, methods, ttl: TOKEN_TTL, ..TokenRequest::new(role) });
        request.claims(now - now % DAY).map(|mut claims| {
            claims.id = id.to_owned();
            claims
        })
    };
    let worker = ("token", secret.sign(&claims(TokenRole::Worker, &[])?)?);
    let client = ("client.token", secret.sign(&claims(TokenRole::Client, &["*", "shell.*"])?)?);
    let tokens = match member.role {
        Role::Neighbour => match &member.circle {
            Some(circle) => vec![("token", secret.sign_for_circle(&claims(TokenRole::Client, &[])?, circle)?)],
            None => vec![("token", secret.sign_for_neighbour(&claims(TokenRole::Client, &[])?, None, true)?)],
        },
        Role::Client => vec![client],
        Role::Worker => vec![worker, client],
        Role::Master => vec![worker, ("client.token", secret.sign(&claims(TokenRole::Admin, &[])?)?)],
    };
    Ok(tokens.into_iter().map(|(name, token)| (name.to_owned(), format!("{}\n", token.expose()))).collect())
}

#[cfg(test)]
mod tests {
    use mutirao_auth::AnyClaims;
    use mutirao_wire::Token;

    use super::*;
    use crate::invitation::Offer;

    fn lab(role: Role, uses: u32) -> (tempfile::TempDir, Home) {
        let dir = tempfile::tempdir().unwrap();
        let home = Home(dir.path().to_owned());
        Secret::create(home.path("secret")).unwrap();
        home.write("cert.pem", "-----BEGIN CERTIFICATE-----\nYWJj\n-----END CERTIFICATE-----\n").unwrap();
        let offer = Offer { role, name: "rui".into(), uses, expires: DAY, circle: None };
        home.save(&Offers { invitations: [(fingerprint(b"open"), offer)].into_iter().collect() }).unwrap();
        (dir, home)
    }

    fn join(home: &Home, key: &str, now: u64) -> Result<Answer, CredentialError> {
        let request = Request {
            proof: Proof::new(key, b"abc"),
            invitation: "open".into(),
            name: "pc".into(),
            ..Request::default()
        };
        admit(home, &request, &[], now).unwrap()
    }

    #[test]
    fn an_invitation_has_its_uses_and_its_time_and_a_repeated_request_costs_none() {
        let (_dir, home) = lab(Role::Worker, 2);
        assert!(join(&home, "a", DAY).err().unwrap().to_string().contains("expired"));
        assert_eq!(["a", "a", "b"].map(|key| join(&home, key, 0).unwrap().name), ["pc", "pc", "pc-2"]);
        assert!(join(&home, "c", 0).err().unwrap().to_string().contains("already used"));
    }

    #[test]
    fn a_member_is_renewed_after_years_unless_one_of_its_tokens_was_revoked() {
        let (_dir, home) = lab(Role::Neighbour, 1);
        let token =
            |now| AnyClaims::inspect(&Token::new(join(&home, "a", now).unwrap().files.remove("token").unwrap()));
        let first = token(0).unwrap();
        let later = token(1000 * DAY).unwrap();
        assert!(later.expires() > 1300 * DAY && later.id() == first.id());
        assert!(matches!(later, AnyClaims::Neighbour(claims) if claims.confined && claims.name() == "rui"));
        let request = Request { proof: Proof::new("a", b"abc"), ..Request::default() };
        let (refusal, cause) = answer(&home, &json!(request), &[first.id().to_owned()], &|_, _| ()).unwrap_err();
        assert_eq!([cause, mutirao_wire::sentences::of_admission(None, &refusal.detail)], [Cause::Revoked; 2]);
        assert_eq!(
            join(&home, "a", 2000 * DAY).err().unwrap().to_string(),
            "the lab has revoked this membership; joining again needs a new invitation"
        );
    }

    #[test]
    fn only_a_master_gets_the_secret_the_key_of_the_authority_and_the_roster() {
        for role in Role::ALL {
            let (_dir, home) = lab(role, 1);
            let Answer { files, roster, .. } = join(&home, "a", 0).unwrap();
            let got = [files.contains_key("secret"), files.contains_key("ca.key"), roster.is_some()];
            assert_eq!(got, [role == Role::Master; 3]);
        }
    }
}
