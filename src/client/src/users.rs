//! Admin operations for SCRAM credentials and delegation tokens.
//!
//! No method sends a password: the client salts and hashes it first. Each request is sent once,
//! without retries. The number passed to a `request_*` method is the highest API version to use.

use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::create_delegation_token_request::CreatableRenewers;
use kafka_protocol::messages::describe_delegation_token_response::DescribedDelegationToken;
use kafka_protocol::messages::describe_user_scram_credentials_request::UserName;
use kafka_protocol::messages::describe_user_scram_credentials_response::CredentialInfo;
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, CreateDelegationTokenRequest, DescribeDelegationTokenRequest,
    DescribeUserScramCredentialsRequest, ExpireDelegationTokenRequest,
};
use tailwater_security::tls::Secret;
use tailwater_security::{Credential, ITERATIONS_MAX, ITERATIONS_MIN, Scram, base64, random_bytes};
use tailwater_wire::credential_check::{CredentialCheck, with_candidate};

use crate::client::text;
use crate::{Client, Error, Runtime};

/// The description of a user's SCRAM credential, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScramCredentialInfo {
    /// The user name.
    pub user: String,
    /// The mechanism, or `None` if this client does not know it.
    pub mechanism: Option<Scram>,
    /// The iteration count.
    pub iterations: i32,
}

/// A delegation token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DelegationToken {
    /// The token ID, used as the SCRAM user name.
    pub id: String,
    /// The token's HMAC in Base64, used as the SCRAM password.
    pub hmac: Secret,
    /// The name of the principal that owns the token.
    pub owner: String,
    /// The expiry time and the maximum time to which it can be renewed, in Unix milliseconds.
    pub ends_ms: (i64, i64),
}

impl<R: Runtime> Client<R> {
    /// Lists the SCRAM credentials of all users.
    ///
    /// # Errors
    /// Fails if the user is not authorized.
    pub async fn credentials(&mut self) -> Result<Vec<ScramCredentialInfo>, Error> {
        self.credentials_of(None).await
    }

    /// Lists the SCRAM credentials of `user`, or of all users. An unknown user has none.
    ///
    /// # Errors
    /// Fails if the caller is not authorized.
    pub async fn credentials_of(
        &mut self,
        user: Option<&str>,
    ) -> Result<Vec<ScramCredentialInfo>, Error> {
        let users = user.map(|user| vec![UserName::default().with_name(text(user))]);
        let request = |_| DescribeUserScramCredentialsRequest::default().with_users(users.clone());
        let response = self.request_controller(0, request).await?;
        let error_message = response.error_message.as_deref();
        Error::check(response.error_code, error_message, || {
            "listing users".to_owned()
        })?;

        let all = response.results.into_iter().flat_map(|result| {
            let user = result.user.to_string();
            result
                .credential_infos
                .into_iter()
                .map(move |info| ScramCredentialInfo {
                    user: user.clone(),
                    mechanism: Scram::from_code(info.mechanism),
                    iterations: info.iterations,
                })
        });
        Ok(all.collect())
    }

    /// Returns whether a user has a credential for `mechanism` with this password, which is hashed
    /// locally and never sent.
    ///
    /// Returns `None` if the broker does not tell: only Tailwater does, to a caller with `Alter` on
    /// the cluster.
    ///
    /// # Errors
    /// Fails if the caller may not describe users.
    pub async fn has_password(
        &mut self,
        user: &str,
        password: &Secret,
        mechanism: Scram,
    ) -> Result<Option<bool>, Error> {
        // Request the credential's salt and iteration count, with an empty key to compare.
        let Some(info) = self.compare_credential(user, mechanism, &[]).await? else {
            return Ok(Some(false));
        };

        // The comparison is missing if the broker is not Tailwater, or the caller lacks Alter.
        let Some(check) = CredentialCheck::of(&info) else {
            return Ok(None);
        };
        // The broker chooses the cost of the key derivation, so limit it.
        if !(ITERATIONS_MIN..=ITERATIONS_MAX).contains(&info.iterations) {
            return Ok(None);
        }

        // Derive the stored key from the password, and have the broker compare it with its own.
        let candidate = Credential::with_salt(mechanism, &password.0, check.salt, info.iterations);
        let info = self
            .compare_credential(user, mechanism, &candidate.stored_key)
            .await?;
        let check = info.as_ref().and_then(CredentialCheck::of);
        Ok(check.map(|check| check.is_match))
    }

    /// Describes a user's credential for `mechanism`, and asks the broker to compare its stored key
    /// with `key`. Returns `None` if there is no such credential.
    async fn compare_credential(
        &mut self,
        user: &str,
        mechanism: Scram,
        key: &[u8],
    ) -> Result<Option<CredentialInfo>, Error> {
        let request = |_| {
            let users = vec![UserName::default().with_name(text(user))];
            with_candidate(
                DescribeUserScramCredentialsRequest::default().with_users(Some(users)),
                key,
            )
        };
        let response = self.request_controller(0, request).await?;
        Error::check(
            response.error_code,
            response.error_message.as_deref(),
            || format!("describing user {user}"),
        )?;

        let mut infos = response
            .results
            .into_iter()
            .flat_map(|result| result.credential_infos);
        Ok(infos.find(|info| info.mechanism == mechanism.code()))
    }

    /// Sets a user's password for the given SCRAM mechanisms. The password is hashed locally and
    /// never sent.
    ///
    /// # Errors
    /// Fails if the caller is not authorized or the credential is rejected.
    pub async fn set_password(
        &mut self,
        user: &str,
        password: &Secret,
        mechanisms: &[Scram],
        iterations: i32,
    ) -> Result<(), Error> {
        let upsertion = |scram: &Scram| {
            let salt = random_bytes::<24>();
            let salted = scram.salted(password.0.as_bytes(), &salt, iterations.unsigned_abs());
            ScramCredentialUpsertion::default()
                .with_name(text(user))
                .with_mechanism(scram.code())
                .with_iterations(iterations)
                .with_salt(salt.to_vec().into())
                .with_salted_password(salted.into())
        };
        // Send one request per mechanism, because a request may alter a user only once.
        for scram in mechanisms {
            self.alter_credentials(user, Vec::new(), vec![upsertion(scram)])
                .await?;
        }
        Ok(())
    }

    /// Deletes a user's credentials for the given SCRAM mechanisms.
    ///
    /// # Errors
    /// Fails if the caller is not authorized or a credential does not exist.
    pub async fn delete_credentials(
        &mut self,
        user: &str,
        mechanisms: &[Scram],
    ) -> Result<(), Error> {
        let deletion = |scram: &Scram| {
            ScramCredentialDeletion::default()
                .with_name(text(user))
                .with_mechanism(scram.code())
        };
        for scram in mechanisms {
            self.alter_credentials(user, vec![deletion(scram)], Vec::new())
                .await?;
        }
        Ok(())
    }

    async fn alter_credentials(
        &mut self,
        user: &str,
        deletions: Vec<ScramCredentialDeletion>,
        upsertions: Vec<ScramCredentialUpsertion>,
    ) -> Result<(), Error> {
        let request = |_| {
            AlterUserScramCredentialsRequest::default()
                .with_deletions(deletions.clone())
                .with_upsertions(upsertions.clone())
        };
        let response = self.request_controller(0, request).await?;
        for altered in &response.results {
            Error::check(altered.error_code, altered.error_message.as_deref(), || {
                format!("changing the credentials of {user}")
            })?;
        }
        Ok(())
    }

    /// Creates a delegation token owned by the authenticated user. `renewers` may also renew it.
    ///
    /// # Errors
    /// Fails if delegation tokens are disabled or the user may not create one.
    pub async fn create_token(
        &mut self,
        renewers: &[String],
        lifetime_ms: Option<i64>,
    ) -> Result<DelegationToken, Error> {
        self.request_token(None, renewers, lifetime_ms).await
    }

    /// Like [`Client::create_token`], but the token is owned by, and authenticates as, the user
    /// `owner` (KIP-373).
    ///
    /// # Errors
    /// Also fails without the `CreateTokens` permission on that user, or if the broker is older
    /// than Kafka 3.3.
    pub async fn create_token_for(
        &mut self,
        owner: &str,
        renewers: &[String],
        lifetime_ms: Option<i64>,
    ) -> Result<DelegationToken, Error> {
        // Require version 3. An earlier version has no owner field, and would return a token for
        // the caller.
        let connection = self.any_connection().await?;
        if connection.version::<CreateDelegationTokenRequest>(3)? < 3 {
            return Err(Error::Unsupported {
                addr: connection.addr().clone(),
                api: "CreateDelegationToken with an owner".to_owned(),
            });
        }
        self.request_token(Some(owner), renewers, lifetime_ms).await
    }

    /// Sends CreateDelegationToken. Without `lifetime_ms`, the request has -1, which selects the
    /// broker's maximum lifetime.
    async fn request_token(
        &mut self,
        owner: Option<&str>,
        renewers: &[String],
        lifetime_ms: Option<i64>,
    ) -> Result<DelegationToken, Error> {
        let renewer = |name: &String| {
            CreatableRenewers::default()
                .with_principal_type(text("User"))
                .with_principal_name(text(name))
        };
        let renewers: Vec<_> = renewers.iter().map(renewer).collect();
        let request = |_| {
            let request = CreateDelegationTokenRequest::default()
                .with_renewers(renewers.clone())
                .with_max_lifetime_ms(lifetime_ms.unwrap_or(-1));
            match owner {
                Some(owner) => request
                    .with_owner_principal_type(Some(text("User")))
                    .with_owner_principal_name(Some(text(owner))),
                None => request,
            }
        };

        let made = self.request_controller(3, request).await?;
        Error::check(made.error_code, None, || {
            "creating a delegation token".to_owned()
        })?;
        Ok(DelegationToken {
            id: made.token_id.to_string(),
            hmac: Secret(base64(&made.hmac)),
            owner: made.principal_name.to_string(),
            ends_ms: (made.expiry_timestamp_ms, made.max_timestamp_ms),
        })
    }

    /// Lists the delegation tokens that the user may describe.
    ///
    /// # Errors
    /// Fails if delegation tokens are disabled or the request is not allowed.
    pub async fn tokens(&mut self) -> Result<Vec<DelegationToken>, Error> {
        let request = |_| DescribeDelegationTokenRequest::default().with_owners(None);
        let response = self.request_any(3, request).await?;
        Error::check(response.error_code, None, || "listing tokens".to_owned())?;
        let token = |token: DescribedDelegationToken| DelegationToken {
            id: token.token_id.to_string(),
            hmac: Secret(base64(&token.hmac)),
            owner: token.principal_name.to_string(),
            ends_ms: (token.expiry_timestamp, token.max_timestamp),
        };
        Ok(response.tokens.into_iter().map(token).collect())
    }

    /// Expires a delegation token immediately.
    ///
    /// # Errors
    /// Fails if the token does not exist or belongs to another user.
    pub async fn expire_token(&mut self, id: &str) -> Result<(), Error> {
        // Look up the token's HMAC, by which the request identifies the token.
        let request = |_| DescribeDelegationTokenRequest::default().with_owners(None);
        let all = self.request_any(3, request).await?;
        Error::check(all.error_code, None, || "listing tokens".to_owned())?;
        let found = all.tokens.into_iter().find(|token| &*token.token_id == id);
        let found =
            found.ok_or_else(|| Error::Usage(format!("delegation token {id} not found")))?;

        // A negative expiry period expires the token at once.
        let request = |_| {
            ExpireDelegationTokenRequest::default()
                .with_hmac(found.hmac.clone())
                .with_expiry_time_period_ms(-1)
        };
        let ended = self.request_controller(2, request).await?;
        Error::check(ended.error_code, None, || {
            format!("expiring delegation token {id}")
        })
    }
}
