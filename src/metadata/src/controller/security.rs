//! Validates changes to credentials, ACLs, quotas and delegation tokens, using Kafka's error
//! messages.
//!
//! Each handler checks a request against the stored security metadata and the [`limits`]. Most
//! collect [`SecurityRecord`]s, which [`Controller::change_security`] applies together afterwards.
//! New quotas and tokens are written at once, because each counts against a shared budget.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_security::{
    Acl, AclFilter, Credential, Entity, ITERATIONS_MAX, ITERATIONS_MIN, QuotaKey, Scram, Token,
    random_bytes,
};

use super::{Controller, Decision};
use crate::Item;
use crate::error_code as code;
use crate::limits::{self, check_name};
use crate::record::MetadataRecord;
use crate::request::{AlterQuotasRequest, CreateTokenRequest, SetTokenExpiryRequest};
use crate::security::{CredentialKey, Quotas, Security, SecurityRecord};

/// The maximum size of a salt and of a salted password, in bytes.
const SALTED_BYTES_MAX: usize = 1_024;
/// The most ACLs in one metadata log entry, which must fit in one WAL file.
const ACLS_PER_CHANGE: usize = 1_000;
/// The size at which no more ACLs are added to a metadata log entry.
const ACL_BYTES_PER_CHANGE: usize = 256 << 10;
/// The largest fractional part with which a quota still counts as a whole number.
const QUOTA_FRACTION_MAX: f64 = 1e-6;

/// A credential to create or replace, from AlterUserScramCredentials.
#[derive(Clone, Serialize, Deserialize)]
pub struct Upsertion {
    /// The user name.
    pub user: Arc<str>,
    /// The SCRAM mechanism's number in the Kafka protocol.
    pub mechanism: i8,
    /// The number of hash iterations.
    pub iterations: i32,
    /// The salt.
    pub salt: Vec<u8>,
    /// The salted password.
    pub salted: Vec<u8>,
}

impl std::fmt::Debug for Upsertion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("Upsertion");
        shown.field("user", &self.user).finish_non_exhaustive()
    }
}

/// New values by quota name; `None` removes a quota.
type QuotaChanges = Vec<(String, Option<f64>)>;

/// The changes to one entity's quotas. Serialized as a pair.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "(Entity, QuotaChanges)", into = "(Entity, QuotaChanges)")]
pub struct QuotaAlteration {
    /// The user, client or IP address that the quotas apply to.
    pub entity: Entity,
    /// The new values by quota name; `None` removes a quota.
    pub quotas: QuotaChanges,
}

impl From<(Entity, QuotaChanges)> for QuotaAlteration {
    fn from((entity, quotas): (Entity, QuotaChanges)) -> Self {
        Self { entity, quotas }
    }
}

impl From<QuotaAlteration> for (Entity, QuotaChanges) {
    fn from(alteration: QuotaAlteration) -> Self {
        (alteration.entity, alteration.quotas)
    }
}

/// The reason why a change to ACLs, credentials, quotas or delegation tokens was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum SecurityError {
    #[error("Attempt to delete a user credential that does not exist")]
    NoSuchCredential,
    #[error("A user credential cannot be altered twice in the same request")]
    AlteredTwice,
    #[error("{0}")]
    UnacceptableCredential(String),
    #[error("Unknown SCRAM mechanism")]
    UnknownMechanism,
    #[error("{0}")]
    Invalid(String),
    #[error("This broker keeps at most {0}.")]
    TooMany(String),
    #[error("{0}")]
    OverBudget(String),
    #[error("The delegation token was not found.")]
    NoSuchToken,
    #[error("The delegation token has expired.")]
    TokenExpired,
    #[error("The principal is not an owner or renewer of the delegation token.")]
    TokenOwnerMismatch,
}

impl SecurityError {
    /// Returns the Kafka error code.
    pub fn code(&self) -> i16 {
        match self {
            Self::NoSuchCredential => code::RESOURCE_NOT_FOUND,
            Self::AlteredTwice => code::DUPLICATE_RESOURCE,
            Self::UnacceptableCredential(_) => code::UNACCEPTABLE_CREDENTIAL,
            Self::UnknownMechanism => code::UNSUPPORTED_SASL_MECHANISM,
            Self::Invalid(_) => code::INVALID_REQUEST,
            Self::TooMany(_) | Self::OverBudget(_) => code::POLICY_VIOLATION,
            Self::NoSuchToken => code::DELEGATION_TOKEN_NOT_FOUND,
            Self::TokenExpired => code::DELEGATION_TOKEN_EXPIRED,
            Self::TokenOwnerMismatch => code::DELEGATION_TOKEN_OWNER_MISMATCH,
        }
    }
}

/// The result of one security change.
pub type SecurityResult<T> = Result<T, SecurityError>;

/// The result of AlterUserScramCredentials for each user.
pub type AlteredCredentials = Vec<(Arc<str>, SecurityResult<()>)>;

/// The security records that a request produces.
type Changes = Vec<SecurityRecord>;

impl Controller {
    /// Runs `decide`, which collects security records, and applies those records.
    pub(super) fn change_security<T>(
        &mut self,
        decide: impl FnOnce(&Self, &mut Changes) -> T,
    ) -> Decision<T> {
        let mut changes = Vec::new();
        let response = decide(self, &mut changes);
        let records = changes.into_iter().map(MetadataRecord::Secure).collect();
        self.apply_all(response, records)
    }

    pub(super) fn security(&self) -> &Security {
        self.state.image().security()
    }

    /// Deletes the ACLs that match any of the filters. Returns the matches of each filter.
    pub(super) fn delete_acls(
        &self,
        filters: &[AclFilter],
        changes: &mut Changes,
    ) -> SecurityResult<Vec<Vec<Acl>>> {
        /// The most filter-to-ACL comparisons in one request. They take about a second, during
        /// which other metadata changes wait.
        const COMPARISONS_MAX: usize = 20_000_000;
        /// The most matches in one request, in addition to one per stored ACL. This bounds the
        /// response, which lists an ACL once for each filter that matches it.
        const REPEATED_MATCHES_MAX: usize = 10_000;

        let acls = &self.security().acls;
        let too_many = || {
            let message = "The filters match too many ACLs for one request. Send fewer filters.";
            SecurityError::Invalid(message.to_owned())
        };
        if filters.len() * acls.len() > COMPARISONS_MAX {
            return Err(too_many());
        }

        let mut matches_left = acls.len() + REPEATED_MATCHES_MAX;
        let mut matches_by_filter = Vec::with_capacity(filters.len());
        for filter in filters {
            let matches = acls.matching(filter);
            matches_left = matches_left
                .checked_sub(matches.len())
                .ok_or_else(too_many)?;
            matches_by_filter.push(matches);
        }

        // An ACL that matches several filters is removed once.
        let removed: BTreeSet<&Acl> = matches_by_filter.iter().flatten().collect();
        let batches = acl_batches(removed.into_iter().cloned());
        changes.extend(batches.into_iter().map(SecurityRecord::RemoveAcls));
        Ok(matches_by_filter)
    }

    /// Creates all of the ACLs, or none if one is invalid or they exceed the limit. Existing ACLs
    /// are skipped.
    pub(super) fn create_acls(
        &self,
        mut acls: Vec<Acl>,
        changes: &mut Changes,
    ) -> SecurityResult<()> {
        let known = &self.security().acls;
        acls.retain(|acl| !known.contains(acl));
        acls.sort();
        acls.dedup();

        let before = self.security().acl_usage;
        let mut after = before;
        for acl in &acls {
            check_name("resource name", &acl.name)?;
            check_name("principal", &acl.principal)?;
            check_name("host", &acl.host)?;
            after = after.replacing(None, Some(limits::acl_bytes(acl)));
        }
        limits::ACLS.check(before, after)?;

        changes.extend(acl_batches(acls).into_iter().map(SecurityRecord::AddAcls));
        Ok(())
    }

    /// Deletes and upserts SCRAM credentials. Returns one result for each user, sorted by user
    /// name.
    pub(super) fn alter_credentials(
        &self,
        deletions: Vec<(Arc<str>, i8)>,
        upsertions: Vec<Upsertion>,
        changes: &mut Changes,
    ) -> AlteredCredentials {
        let security = self.security();

        // Validate each entry. A user gets one result and at most one change, so a second entry for
        // the user is an error.
        let mut decided: BTreeMap<Arc<str>, SecurityResult<SecurityRecord>> = BTreeMap::new();
        let mut decide = |user: Arc<str>, change: SecurityResult<SecurityRecord>| {
            let change = match decided.get(&user) {
                None => change,
                Some(Err(error)) => Err(error.clone()),
                Some(Ok(_)) => Err(SecurityError::AlteredTwice),
            };
            decided.insert(user, change);
        };
        for (user, mechanism) in deletions {
            let change = self.deletion(&user, mechanism);
            decide(user, change);
        }
        for upsertion in upsertions {
            let change = self.upsertion(&upsertion);
            decide(upsertion.user, change);
        }

        // An unknown user gets a made-up salt, so that a login does not reveal whether the user
        // exists. Generate the secret behind those salts with the first credential.
        if security.lacks_secret() && decided.values().any(Result::is_ok) {
            changes.push(SecurityRecord::SetSecret(random_bytes()));
        }

        // Accept the valid changes while the stored credentials stay within their limit.
        let mut usage = security.credential_usage;
        let mut accept = |change: SecurityRecord| -> SecurityResult<()> {
            if let SecurityRecord::SetCredential(user, mechanism, new) = &change {
                let after = security.with_credential(usage, user, *mechanism, new.as_ref());
                limits::CREDENTIALS.check(usage, after)?;
                usage = after;
            }
            changes.push(change);
            Ok(())
        };
        let mut results = Vec::with_capacity(decided.len());
        for (user, change) in decided {
            results.push((user, change.and_then(&mut accept)));
        }

        // The tokens go first, so that a crash between two records cannot leave them behind.
        let mut removals = self.token_removals(changes);
        removals.append(changes);
        *changes = removals;
        results
    }

    /// Returns the records that remove the delegation tokens of the users whose last credential
    /// `changes` deletes. That includes the tokens that they requested for others, whose HMACs they
    /// know.
    fn token_removals(&self, changes: &[SecurityRecord]) -> Changes {
        let security = self.security();
        let mut removed_users = BTreeSet::new();
        for change in changes {
            if let SecurityRecord::SetCredential(user, _, None) = change
                && security.mechanisms_of(user).count() == 1
            {
                removed_users.insert(format!("User:{user}"));
            }
        }
        if removed_users.is_empty() {
            return Vec::new();
        }

        let is_removed = |principal: &str| removed_users.contains(principal);
        let tokens = security.tokens.values();
        tokens
            .filter(|token| is_removed(&token.owner) || is_removed(&token.requester))
            .map(|token| SecurityRecord::RemoveToken(Arc::clone(&token.id)))
            .collect()
    }

    /// Validates the deletion of a credential, and returns its record.
    fn deletion(&self, user: &Arc<str>, mechanism: i8) -> SecurityResult<SecurityRecord> {
        let mechanism = check_user(user, mechanism)?;
        if !self
            .security()
            .credentials
            .contains_key(&CredentialKey::new(Arc::clone(user), mechanism))
        {
            return Err(SecurityError::NoSuchCredential);
        }
        Ok(SecurityRecord::SetCredential(
            Arc::clone(user),
            mechanism,
            None,
        ))
    }

    /// Validates a new or replaced credential, and returns its record.
    fn upsertion(&self, upsertion: &Upsertion) -> SecurityResult<SecurityRecord> {
        let mechanism = check_user(&upsertion.user, upsertion.mechanism)?;
        let reject = |message: &str| Err(SecurityError::UnacceptableCredential(message.to_owned()));
        match upsertion.iterations {
            ..ITERATIONS_MIN => return reject("Too few iterations"),
            ITERATIONS_MIN..=ITERATIONS_MAX => {}
            _ => return reject("Too many iterations"),
        }
        if upsertion.salt.len().max(upsertion.salted.len()) > SALTED_BYTES_MAX {
            return reject("Salt or salted password is too long");
        }
        let key = CredentialKey::new(Arc::clone(&upsertion.user), mechanism);
        let is_new = !self.security().credentials.contains_key(&key);
        if is_new && upsertion.user.len() > limits::NAME_BYTES_MAX {
            return reject("Username is too long");
        }

        let credential = Credential::from_salted(
            mechanism,
            &upsertion.salt,
            &upsertion.salted,
            upsertion.iterations,
        );
        Ok(SecurityRecord::SetCredential(
            Arc::clone(&upsertion.user),
            mechanism,
            Some(credential),
        ))
    }

    /// Handles AlterClientQuotas. Returns one result for each entity, in request order.
    pub(super) fn alter_all_quotas(
        &mut self,
        request: AlterQuotasRequest,
        records: &mut Vec<MetadataRecord>,
    ) -> Vec<SecurityResult<()>> {
        let mut seen = BTreeSet::new();
        let results = request.alterations.into_iter().map(|alteration| {
            let QuotaAlteration { entity, quotas } = alteration;
            let is_client = entity.user.is_some() || entity.client.is_some();
            if is_client == entity.ip.is_some() {
                let message =
                    "A quota entity is either an IP address, or a user, a client ID or both.";
                return Err(SecurityError::Invalid(message.to_owned()));
            }
            if !seen.insert(entity.clone()) {
                let message = "A quota entity cannot be altered twice in the same request.";
                return Err(SecurityError::Invalid(message.to_owned()));
            }

            let Some(quotas) = self.altered_quotas(&entity, quotas)? else {
                return Ok(());
            };
            let size = limits::quota_usage(&entity, &quotas);
            let owner = self.admit(Item::Quotas(entity.clone()), size, &request.requester)?;
            if !request.validate_only {
                let change = SecurityRecord::SetQuotas(entity, quotas);
                self.write(MetadataRecord::Secure(change), records);
                self.write_owner(owner, records);
            }
            Ok(())
        });
        results.collect()
    }

    /// Validates the quota changes of one entity. Returns its new quotas, or `None` if nothing
    /// would change.
    fn altered_quotas(
        &self,
        entity: &Entity,
        alterations: QuotaChanges,
    ) -> SecurityResult<Option<Quotas>> {
        let known = &self.security().quotas;
        let before = known.of(entity).cloned().unwrap_or_default();
        let mut quotas: Quotas = before.clone();
        for (name, value) in alterations {
            // IP addresses have their own quota keys, which are invalid for users and clients, and
            // vice versa.
            let of_addresses = entity.ip.is_some();
            let key = QuotaKey::from_name(&name);
            let key = key.filter(|key| key.is_of_addresses() == of_addresses);
            match (key, value) {
                (Some(key), Some(value)) => {
                    check_quota(key, value)?;
                    quotas.insert(key, value);
                }
                (Some(key), None) => {
                    quotas.remove(&key);
                }
                (None, Some(_)) => {
                    let message = format!("Invalid configuration key {name}");
                    return Err(SecurityError::Invalid(message));
                }
                // Removing an unknown key is not an error.
                (None, None) => {}
            }
        }

        // Only an entity that is not stored yet adds names to the metadata.
        if before.is_empty() && !quotas.is_empty() {
            for name in limits::entity_names(entity) {
                check_name("entity name", name)?;
            }
        }
        Ok((quotas != before).then_some(quotas))
    }

    pub(super) fn create_token(
        &mut self,
        request: CreateTokenRequest,
        records: &mut Vec<MetadataRecord>,
    ) -> SecurityResult<()> {
        let CreateTokenRequest { token, requester } = request;
        check_name("token ID", &token.id)?;
        check_token_size(&token)?;

        // Expired tokens stay stored until the periodic sweep, but must not keep a new one out.
        if self.admit_token(&token, &requester).is_err() {
            self.remove_expired_tokens(token.issued_ms, records);
            self.admit_token(&token, &requester)
                .inspect_err(|error| self.record_rejection(error, &requester))?;
        }

        self.write(
            MetadataRecord::Secure(SecurityRecord::SetToken(token)),
            records,
        );
        Ok(())
    }

    /// Renews a token, or removes it if the period is negative. Returns the new expiry as Unix time
    /// in ms.
    pub(super) fn set_token_expiry(
        &self,
        request: &SetTokenExpiryRequest,
        changes: &mut Changes,
    ) -> SecurityResult<i64> {
        let token = self.security().tokens.get(&request.token_id);
        let mut token = Token::clone(token.ok_or(SecurityError::NoSuchToken)?);
        if !token.is_owner_or_renewer(&request.principal) {
            return Err(SecurityError::TokenOwnerMismatch);
        }

        if request.period_ms < 0 {
            changes.push(SecurityRecord::RemoveToken(token.id));
            return Ok(request.now_ms);
        }
        if token.has_expired(request.now_ms) {
            return Err(SecurityError::TokenExpired);
        }

        let expires_ms = request
            .now_ms
            .saturating_add(request.period_ms)
            .min(token.max_ms);
        token.expires_ms = expires_ms;
        changes.push(SecurityRecord::SetToken(token));
        Ok(expires_ms)
    }

    pub(super) fn remove_expired_tokens(&mut self, now_ms: i64, records: &mut Vec<MetadataRecord>) {
        let expired: Vec<Arc<str>> = self.security().expired_tokens(now_ms).cloned().collect();
        for id in expired {
            self.write(
                MetadataRecord::Secure(SecurityRecord::RemoveToken(id)),
                records,
            );
        }
    }
}

/// Splits ACLs into batches that each fit one metadata log entry.
fn acl_batches(acls: impl IntoIterator<Item = Acl>) -> Vec<Vec<Acl>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for acl in acls {
        bytes += limits::acl_bytes(&acl);
        batch.push(acl);
        if batch.len() == ACLS_PER_CHANGE || bytes >= ACL_BYTES_PER_CHANGE {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}

fn check_token_size(token: &Token) -> SecurityResult<()> {
    if token.renewers.len() > limits::RENEWERS_MAX {
        let limit = format!("{} renewers of a token", limits::RENEWERS_MAX);
        return Err(SecurityError::TooMany(limit));
    }
    for name in limits::token_principals(token) {
        check_name("principal", name)?;
    }
    if limits::token_usage(token).bytes > limits::TOKEN_BYTES_MAX {
        let limit = format!(
            "{} bytes for the owner, requester and renewer names of one delegation token",
            limits::TOKEN_BYTES_MAX
        );
        return Err(SecurityError::TooMany(limit));
    }
    Ok(())
}

fn check_user(user: &str, mechanism: i8) -> SecurityResult<Scram> {
    if user.is_empty() {
        let message = "Username must not be empty".to_owned();
        return Err(SecurityError::UnacceptableCredential(message));
    }
    Scram::from_code(mechanism).ok_or(SecurityError::UnknownMechanism)
}

fn check_quota(key: QuotaKey, value: f64) -> SecurityResult<()> {
    let reject = |message: String| Err(SecurityError::Invalid(message));
    let name = key.name();
    if value.is_nan() || value <= 0.0 {
        return reject(format!("Quota {name} must be greater than 0"));
    }

    // Quotas arrive as doubles, but some of them must be whole numbers of a Java integer type.
    let (most, kind) = match key {
        QuotaKey::Produce | QuotaKey::Fetch => (i64::MAX as f64, "a LONG"),
        QuotaKey::Connection => (f64::from(i32::MAX), "an INT"),
        QuotaKey::Request | QuotaKey::Mutation => return Ok(()),
    };
    if value > most {
        return reject(format!(
            "Proposed value for {name} is too large for {kind}."
        ));
    }
    if value.fract() > QUOTA_FRACTION_MAX {
        reject(format!("{name} cannot be a fractional value."))
    } else {
        Ok(())
    }
}
