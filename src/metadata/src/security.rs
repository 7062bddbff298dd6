//! Security metadata: SCRAM credentials, ACLs, quotas and delegation tokens.
//!
//! This module defines how they are stored in the metadata log and in snapshots. Each change is a
//! [`SecurityRecord`], and a snapshot is the list of records that rebuilds the state.
//! `tailwater_security` interprets the data.
//!
//! A login as an unknown user gets a *decoy*: a made-up salt and iteration count. The SCRAM
//! exchange then fails as it would for a wrong password, and does not reveal which users exist.

use std::collections::BTreeSet;
use std::sync::Arc;

use rpds::{RedBlackTreeMapSync as Map, RedBlackTreeSetSync as Set};
use tailwater_codec::disk::{Reader, Writer};
use tailwater_security::{
    Account, Acl, Acls, Credential, Decoy, Entity, EntityName, NamePattern, Numbered, Operation,
    Permission, Principal, QuotaKey, QuotaTable, ResourceType, Scram, Shape, Token,
};

use super::limits::{Usage, acl_bytes, credential_bytes};
use crate::MetadataError;

/// A credential's owner and mechanism.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CredentialKey {
    /// The user's name.
    pub user: Arc<str>,
    /// The SCRAM mechanism.
    pub mechanism: Scram,
}

impl CredentialKey {
    /// Identifies the credential of `user` for `mechanism`.
    pub fn new(user: Arc<str>, mechanism: Scram) -> Self {
        Self { user, mechanism }
    }
}

/// The quotas of one entity.
pub type Quotas = std::collections::BTreeMap<QuotaKey, f64>;

/// All security metadata. Cheap to clone: versions share most of their structure.
#[derive(Clone, Debug)]
pub struct Security {
    /// The ACLs.
    pub acls: Acls,
    /// The SCRAM credentials.
    pub credentials: Map<CredentialKey, Credential>,
    /// The stored key with which each replaced credential was created. It is not persisted; see
    /// [`Security::original_key`].
    original_keys: Map<CredentialKey, Arc<[u8]>>,
    /// The delegation tokens, by ID.
    pub tokens: Map<Arc<str>, Arc<Token>>,
    /// The expiry as Unix time in ms and the ID of each token.
    token_expiries: Set<(i64, Arc<str>)>,
    /// The quotas of users, client IDs and IP addresses.
    pub quotas: QuotaTable,
    /// Running totals for the limits in [`super::limits`].
    pub(super) acl_usage: Usage,
    pub(super) credential_usage: Usage,
    /// The distinct salt lengths and iteration counts of the stored credentials. Unknown users get
    /// decoy credentials that imitate these.
    shapes: Arc<BTreeSet<(Scram, Shape)>>,
    /// The secret from which decoy salts for unknown users are derived. Set with the first
    /// credential.
    secret: [u8; SECRET_BYTES],
}

/// The most credential shapes (combinations of salt length and iteration count) that are tracked.
const SHAPES_MAX: usize = 64;

/// The most ACLs in one record of [`Security::changes_to`], which keeps WAL entries small.
const RECORD_ACLS_MAX: usize = 256;

/// The size in bytes of the secret from which decoy salts for unknown users are derived.
pub(crate) const SECRET_BYTES: usize = 32;

impl Default for Security {
    fn default() -> Self {
        Self {
            acls: Acls::default(),
            credentials: Map::new_sync(),
            original_keys: Map::new_sync(),
            tokens: Map::new_sync(),
            token_expiries: Set::new_sync(),
            quotas: QuotaTable::default(),
            acl_usage: Usage::default(),
            credential_usage: Usage::default(),
            shapes: Arc::default(),
            secret: [0; SECRET_BYTES],
        }
    }
}

/// A metadata record that changes security metadata.
#[derive(Clone, Debug, PartialEq)]
pub enum SecurityRecord {
    /// Adds ACLs.
    AddAcls(Vec<Acl>),
    /// Removes ACLs.
    RemoveAcls(Vec<Acl>),
    /// Sets a user's credential, or deletes it (`None`).
    SetCredential(Arc<str>, Scram, Option<Credential>),
    /// Sets the secret from which decoy salts for unknown users are derived.
    SetSecret([u8; SECRET_BYTES]),
    /// Creates a delegation token or changes its expiry.
    SetToken(Token),
    /// Removes a delegation token.
    RemoveToken(Arc<str>),
    /// Replaces an entity's quotas.
    SetQuotas(Entity, Quotas),
}

impl Security {
    /// Looks up the account of a user. An unknown user gets a decoy that resembles the existing
    /// credentials.
    pub fn account(&self, user: &str, mechanism: Scram) -> Account {
        let credential = self
            .credentials
            .get(&CredentialKey::new(Arc::from(user), mechanism));
        if let (Some(principal), Some(credential)) = (Principal::user(user), credential) {
            return Account::Known(principal, credential.clone());
        }

        // Imitate the salt length and iteration count of an existing credential. The choice depends
        // on a keyed hash of the user name, so that repeated attempts get the same answer, as they
        // would for a real user.
        let shapes: Vec<&Shape> = self
            .shapes
            .iter()
            .filter(|(scram, _)| *scram == mechanism)
            .map(|(_, shape)| shape)
            .collect();
        let seed = Decoy::new(mechanism, user, &self.secret, &Shape::default());
        let hash = seed
            .salt
            .iter()
            .fold(0_usize, |sum, byte| sum * 31 % 65_521 + usize::from(*byte));
        let shape = if shapes.is_empty() {
            Shape::default()
        } else {
            *shapes[hash % shapes.len()]
        };
        Account::Unknown(Decoy::new(mechanism, user, &self.secret, &shape))
    }

    /// Returns the SCRAM mechanisms for which `user` has a credential.
    pub fn mechanisms_of(&self, user: &str) -> impl Iterator<Item = Scram> {
        let user: Arc<str> = Arc::from(user);
        let has = move |scram: &Scram| {
            self.credentials
                .contains_key(&CredentialKey::new(Arc::clone(&user), *scram))
        };
        Scram::ALL.into_iter().filter(has)
    }

    /// Returns the stored key that a credential had when it was created, or loaded from a snapshot.
    /// A password change keeps that key, whereas removing the user and adding it again does not.
    pub fn original_key(&self, key: &CredentialKey) -> Option<&Arc<[u8]>> {
        let current = self.credentials.get(key)?;
        Some(self.original_keys.get(key).unwrap_or(&current.stored_key))
    }

    /// Returns a hash of a principal's name that is the same on all nodes, and from which a client
    /// cannot learn the name.
    pub fn principal_hash(&self, principal: &str) -> u64 {
        tailwater_security::keyed_hash(&self.secret, "principal hash", principal.as_bytes())
    }

    /// Returns whether the secret for unknown users' decoy salts has not been generated yet.
    pub(crate) fn lacks_secret(&self) -> bool {
        self.secret == [0; SECRET_BYTES]
    }

    /// Applies a change. Idempotent, because replay may repeat changes.
    pub(crate) fn apply(&mut self, change: &SecurityRecord) {
        match change {
            SecurityRecord::AddAcls(acls) => self.update_acls(acls, Acls::insert),
            SecurityRecord::RemoveAcls(acls) => self.update_acls(acls, Acls::remove),
            SecurityRecord::SetCredential(user, mechanism, credential) => {
                self.credential_usage = self.with_credential(
                    self.credential_usage,
                    user,
                    *mechanism,
                    credential.as_ref(),
                );

                let key = CredentialKey::new(Arc::clone(user), *mechanism);
                match credential {
                    Some(credential) => {
                        let shape = (*mechanism, credential.shape());
                        if self.shapes.len() < SHAPES_MAX && !self.shapes.contains(&shape) {
                            Arc::make_mut(&mut self.shapes).insert(shape);
                        }
                        if let Some(original) = self.original_key(&key).cloned() {
                            self.original_keys.insert_mut(key.clone(), original);
                        }
                        self.credentials.insert_mut(key, credential.clone());
                    }
                    None => {
                        self.credentials.remove_mut(&key);
                        self.original_keys.remove_mut(&key);
                    }
                }
            }
            SecurityRecord::SetSecret(secret) => self.secret = *secret,
            SecurityRecord::SetToken(token) => {
                self.remove_token(&token.id);
                self.token_expiries.insert_mut(expiry_key(token));
                let id = Arc::clone(&token.id);
                self.tokens.insert_mut(id, Arc::new(token.clone()));
            }
            SecurityRecord::RemoveToken(id) => self.remove_token(id),
            SecurityRecord::SetQuotas(entity, quotas) => {
                self.quotas.set(entity.clone(), quotas.clone());
            }
        }
    }

    fn remove_token(&mut self, id: &str) {
        if let Some(token) = self.tokens.get(id) {
            self.token_expiries.remove_mut(&expiry_key(token));
            self.tokens.remove_mut(id);
        }
    }

    /// Returns the IDs of the tokens that have expired at `now_ms` (Unix time), without visiting
    /// the others.
    pub(crate) fn expired_tokens(&self, now_ms: i64) -> impl Iterator<Item = &Arc<str>> {
        let ids = self.token_expiries.iter().map(|(_, id)| id);
        ids.take_while(move |id| self.tokens[*id].has_expired(now_ms))
    }

    /// Inserts or removes each ACL with `update`, and adjusts the usage for the ACLs that it really
    /// added or removed.
    fn update_acls(&mut self, acls: &[Acl], update: fn(&mut Acls, &Acl)) {
        for acl in acls {
            let before = self.acls.len();
            update(&mut self.acls, acl);
            let after = self.acls.len();

            let bytes = Some(acl_bytes(acl));
            if after > before {
                self.acl_usage = self.acl_usage.replacing(None, bytes);
            } else if after < before {
                self.acl_usage = self.acl_usage.replacing(bytes, None);
            }
        }
    }

    /// Returns `usage` after the user's stored credential is replaced or deleted.
    pub(super) fn with_credential(
        &self,
        usage: Usage,
        user: &Arc<str>,
        mechanism: Scram,
        new: Option<&Credential>,
    ) -> Usage {
        let old = self
            .credentials
            .get(&CredentialKey::new(Arc::clone(user), mechanism));
        let bytes = |credential| credential_bytes(user, credential);
        usage.replacing(old.map(bytes), new.map(bytes))
    }

    /// Returns the changes that turn this state into `target`.
    pub(crate) fn changes_to(&self, target: &Self) -> Vec<SecurityRecord> {
        let only_in = |acls: &Acls, other: &Acls| {
            acls.iter()
                .filter(|acl| !other.contains(acl))
                .collect::<Vec<_>>()
        };

        // Set the secret, credentials, tokens and quotas that are new or differ.
        let mut changes = target.changes();
        changes.retain(|change| match change {
            SecurityRecord::SetSecret(secret) => *secret != self.secret,
            SecurityRecord::SetCredential(user, scram, new) => {
                self.credentials
                    .get(&CredentialKey::new(Arc::clone(user), *scram))
                    != new.as_ref()
            }
            SecurityRecord::SetToken(new) => {
                self.tokens.get(&new.id).is_none_or(|old| **old != *new)
            }
            SecurityRecord::SetQuotas(entity, new) => self.quotas.of(entity) != Some(new),
            // ACLs are compared below, and `changes` returns no other kind of record.
            _ => false,
        });

        // Add and remove ACLs, in records of bounded size.
        for acls in only_in(&target.acls, &self.acls).chunks(RECORD_ACLS_MAX) {
            changes.push(SecurityRecord::AddAcls(acls.to_vec()));
        }
        for acls in only_in(&self.acls, &target.acls).chunks(RECORD_ACLS_MAX) {
            changes.push(SecurityRecord::RemoveAcls(acls.to_vec()));
        }

        // Remove the credentials, tokens and quotas that the target does not have.
        for key @ CredentialKey {
            user,
            mechanism: scram,
        } in self.credentials.keys()
        {
            if !target.credentials.contains_key(key) {
                changes.push(SecurityRecord::SetCredential(
                    Arc::clone(user),
                    *scram,
                    None,
                ));
            }
        }
        for id in self.tokens.keys() {
            if !target.tokens.contains_key(id) {
                changes.push(SecurityRecord::RemoveToken(Arc::clone(id)));
            }
        }
        for (entity, _) in self.quotas.iter() {
            if target.quotas.of(entity).is_none() {
                changes.push(SecurityRecord::SetQuotas(entity.clone(), Quotas::new()));
            }
        }
        changes
    }

    /// Returns the changes that rebuild this state from scratch, for a snapshot.
    pub(crate) fn changes(&self) -> Vec<SecurityRecord> {
        let mut changes = vec![SecurityRecord::SetSecret(self.secret)];
        for (CredentialKey { user, mechanism }, credential) in &self.credentials {
            let credential = Some(credential.clone());
            changes.push(SecurityRecord::SetCredential(
                Arc::clone(user),
                *mechanism,
                credential,
            ));
        }
        for token in self.tokens.values() {
            changes.push(SecurityRecord::SetToken(Token::clone(token)));
        }
        for (entity, quotas) in self.quotas.iter() {
            changes.push(SecurityRecord::SetQuotas(entity.clone(), quotas.clone()));
        }
        changes.push(SecurityRecord::AddAcls(self.acls.iter().collect()));
        changes
    }
}

/// Returns the key by which tokens are sorted in the order of their expiry.
fn expiry_key(token: &Token) -> (i64, Arc<str>) {
    (token.expires_ms.min(token.max_ms), Arc::clone(&token.id))
}

/// The encoded size of an ACL with empty strings.
const ACL_BYTES_MIN: usize = 4 + 3 * 4;
/// The encoded size of an empty string, which is its length prefix.
const STRING_BYTES_MIN: usize = 4;
/// The encoded size of a quota with an empty name.
const QUOTA_BYTES_MIN: usize = STRING_BYTES_MIN + size_of::<u64>();

/// The byte that identifies each kind of record. These numbers are stored, so they never change.
mod tag {
    pub(super) const ADD_ACLS: u8 = 1;
    pub(super) const REMOVE_ACLS: u8 = 2;
    pub(super) const SET_CREDENTIAL: u8 = 3;
    pub(super) const SET_SECRET: u8 = 4;
    pub(super) const SET_TOKEN: u8 = 5;
    pub(super) const REMOVE_TOKEN: u8 = 6;
    pub(super) const SET_QUOTAS: u8 = 7;
}

impl SecurityRecord {
    /// Writes one byte that identifies the variant, and then the variant's fields.
    pub(crate) fn encode(&self, out: &mut Writer) {
        match self {
            Self::AddAcls(acls) => {
                out.u8(tag::ADD_ACLS);
                encode_acls(acls, out);
            }
            Self::RemoveAcls(acls) => {
                out.u8(tag::REMOVE_ACLS);
                encode_acls(acls, out);
            }
            Self::SetCredential(user, mechanism, credential) => {
                out.u8(tag::SET_CREDENTIAL);
                out.str(user);
                out.u8(mechanism.code().unsigned_abs());
                encode_credential(credential.as_ref(), out);
            }
            Self::SetSecret(secret) => {
                out.u8(tag::SET_SECRET);
                out.bytes(secret);
            }
            Self::SetToken(token) => {
                out.u8(tag::SET_TOKEN);
                encode_token(token, out);
            }
            Self::RemoveToken(id) => {
                out.u8(tag::REMOVE_TOKEN);
                out.str(id);
            }
            Self::SetQuotas(entity, quotas) => {
                out.u8(tag::SET_QUOTAS);
                encode_entity(entity, out);
                encode_quotas(quotas, out);
            }
        }
    }

    /// Reads what [`Self::encode`] has written.
    pub(crate) fn decode(from: &mut Reader<'_>) -> Result<Self, MetadataError> {
        Ok(match from.u8()? {
            tag::ADD_ACLS => Self::AddAcls(decode_acls(from)?),
            tag::REMOVE_ACLS => Self::RemoveAcls(decode_acls(from)?),
            tag::SET_CREDENTIAL => {
                let user = Arc::from(from.str()?);
                let mechanism = Scram::from_code(from.i8()?).ok_or_else(unknown)?;
                Self::SetCredential(user, mechanism, decode_credential(from)?)
            }
            tag::SET_SECRET => Self::SetSecret(from.bytes()?.try_into().map_err(|_| unknown())?),
            tag::SET_TOKEN => Self::SetToken(decode_token(from)?),
            tag::REMOVE_TOKEN => Self::RemoveToken(Arc::from(from.str()?)),
            tag::SET_QUOTAS => Self::SetQuotas(decode_entity(from)?, decode_quotas(from)?),
            _ => return Err(unknown()),
        })
    }
}

fn encode_credential(credential: Option<&Credential>, out: &mut Writer) {
    out.u8(u8::from(credential.is_some()));
    if let Some(credential) = credential {
        out.bytes(&credential.salt);
        out.bytes(&credential.stored_key);
        out.bytes(&credential.server_key);
        out.i32(credential.iterations);
    }
}

fn decode_credential(from: &mut Reader<'_>) -> Result<Option<Credential>, MetadataError> {
    let is_present = from.u8()? != 0;
    if !is_present {
        return Ok(None);
    }

    Ok(Some(Credential {
        salt: Arc::from(from.bytes()?),
        stored_key: Arc::from(from.bytes()?),
        server_key: Arc::from(from.bytes()?),
        iterations: from.i32()?,
    }))
}

fn encode_token(token: &Token, out: &mut Writer) {
    out.str(&token.id);
    out.str(&token.owner);
    out.str(&token.requester);

    out.count(token.renewers.len());
    for renewer in &token.renewers {
        out.str(renewer);
    }

    out.i64(token.issued_ms);
    out.i64(token.expires_ms);
    out.i64(token.max_ms);
}

fn decode_token(from: &mut Reader<'_>) -> Result<Token, MetadataError> {
    let id = Arc::from(from.str()?);
    let owner = Arc::from(from.str()?);
    let requester = Arc::from(from.str()?);

    let renewer_count = from.count(STRING_BYTES_MIN)?;
    let renewers = (0..renewer_count)
        .map(|_| from.str().map(Arc::from))
        .collect::<Result<_, _>>()?;

    Ok(Token {
        id,
        owner,
        requester,
        renewers,
        issued_ms: from.i64()?,
        expires_ms: from.i64()?,
        max_ms: from.i64()?,
    })
}

fn encode_quotas(quotas: &Quotas, out: &mut Writer) {
    out.count(quotas.len());
    for (key, value) in quotas {
        out.str(key.name());
        out.u64(value.to_bits());
    }
}

fn decode_quotas(from: &mut Reader<'_>) -> Result<Quotas, MetadataError> {
    let mut quotas = Quotas::new();
    for _ in 0..from.count(QUOTA_BYTES_MIN)? {
        let key = QuotaKey::from_name(from.str()?).ok_or_else(unknown)?;
        quotas.insert(key, f64::from_bits(from.u64()?));
    }
    Ok(quotas)
}

fn unknown() -> MetadataError {
    MetadataError::StoredMetadata("unknown or invalid security metadata record".to_owned())
}

pub(crate) fn encode_entity(entity: &Entity, out: &mut Writer) {
    for name in [&entity.user, &entity.client, &entity.ip] {
        match name {
            None => out.u8(0),
            Some(EntityName::Default) => out.u8(1),
            Some(EntityName::One(name)) => {
                out.u8(2);
                out.str(name);
            }
        }
    }
}

pub(crate) fn decode_entity(from: &mut Reader<'_>) -> Result<Entity, MetadataError> {
    let mut name = || -> Result<_, MetadataError> {
        Ok(match from.u8()? {
            0 => None,
            1 => Some(EntityName::Default),
            _ => Some(EntityName::One(Arc::from(from.str()?))),
        })
    };
    Ok(Entity {
        user: name()?,
        client: name()?,
        ip: name()?,
    })
}

fn encode_acls(acls: &[Acl], out: &mut Writer) {
    out.count(acls.len());
    for acl in acls {
        out.u8(acl.resource.code().unsigned_abs());
        out.u8(acl.pattern.code().unsigned_abs());
        out.u8(acl.operation.code().unsigned_abs());
        out.u8(acl.permission.code().unsigned_abs());
        out.str(&acl.name);
        out.str(&acl.principal);
        out.str(&acl.host);
    }
}

fn decode_acls(from: &mut Reader<'_>) -> Result<Vec<Acl>, MetadataError> {
    let count = from.count(ACL_BYTES_MIN)?;
    let mut acls = Vec::with_capacity(count);
    for _ in 0..count {
        acls.push(Acl {
            resource: ResourceType::from_code(from.i8()?).ok_or_else(unknown)?,
            pattern: NamePattern::from_code(from.i8()?).ok_or_else(unknown)?,
            operation: Operation::from_code(from.i8()?).ok_or_else(unknown)?,
            permission: Permission::from_code(from.i8()?).ok_or_else(unknown)?,
            name: Arc::from(from.str()?),
            principal: Arc::from(from.str()?),
            host: Arc::from(from.str()?),
        });
    }
    Ok(acls)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(name: &str) -> Acl {
        Acl {
            resource: ResourceType::Topic,
            pattern: NamePattern::Prefixed,
            name: Arc::from(name),
            principal: Arc::from("User:alice"),
            host: Arc::from("*"),
            operation: Operation::Read,
            permission: Permission::Allow,
        }
    }

    fn all_kinds() -> Vec<SecurityRecord> {
        let credential = Credential::of(Scram::Sha256, "secret", 4096);
        let alice: Arc<str> = Arc::from("alice");
        let token = Token {
            id: Arc::from("t1"),
            owner: Arc::from("User:alice"),
            requester: Arc::from("User:alice"),
            renewers: vec![Arc::from("User:bob")],
            issued_ms: 1,
            expires_ms: 2,
            max_ms: 3,
        };
        let entity = Entity {
            user: Some(EntityName::Default),
            client: Some(EntityName::One(Arc::from("c"))),
            ip: None,
        };
        vec![
            SecurityRecord::AddAcls(vec![acl("a"), acl("b")]),
            SecurityRecord::RemoveAcls(vec![acl("a")]),
            SecurityRecord::SetCredential(Arc::clone(&alice), Scram::Sha256, Some(credential)),
            SecurityRecord::SetCredential(alice, Scram::Sha512, None),
            SecurityRecord::SetSecret([7; SECRET_BYTES]),
            SecurityRecord::SetToken(token),
            SecurityRecord::RemoveToken(Arc::from("t2")),
            SecurityRecord::SetQuotas(entity, Quotas::from([(QuotaKey::Fetch, 0.5)])),
        ]
    }

    #[test]
    fn security_records_round_trip_through_log_and_snapshot() {
        let mut security = Security::default();
        for change in all_kinds() {
            let mut out = Writer::default();
            change.encode(&mut out);
            let bytes = out.into_vec();
            let mut from = Reader::new(&bytes);
            assert_eq!(SecurityRecord::decode(&mut from).unwrap(), change);
            from.finish().unwrap();
            for end in 0..bytes.len() {
                assert!(SecurityRecord::decode(&mut Reader::new(&bytes[..end])).is_err());
            }
            security.apply(&change);
            // Apply the change twice, as replay may.
            security.apply(&change);
        }
        let mut again = Security::default();
        security
            .changes()
            .iter()
            .for_each(|change| again.apply(change));
        assert_eq!(again.changes(), security.changes());
        assert_eq!(again.acls.len(), 1);
        let usage = |of: &Security| [of.acl_usage, of.credential_usage];
        assert_eq!(usage(&again), usage(&security));
    }

    #[test]
    fn decoy_for_unknown_user_resembles_real_credential() {
        let mut security = Security::default();
        for change in &all_kinds() {
            security.apply(change);
        }
        let accounts = ["alice", "eve"].map(|user| security.account(user, Scram::Sha256));
        let [Account::Known(_, own), Account::Unknown(decoy)] = &accounts else {
            panic!("{accounts:?}");
        };
        assert_eq!(own.salt.len(), decoy.salt.len());
        assert_eq!(own.iterations, decoy.iterations);
        assert_eq!(accounts[1], security.account("eve", Scram::Sha256));
    }
}
