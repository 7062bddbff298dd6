//! One Redis connection's state, and the loop that executes its commands.
//!
//! [`Session::run`] waits for three things: requests, the result of a blocked read, and
//! published messages. It executes requests in *turns*, which are runs of at most about
//! [`TURN_BYTES`], so that a long pipeline does not starve the other two. Consecutive writes are
//! collected and sent together, but replies are always in the order of the commands.

mod identity;

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_service::{ServiceError, Socket};
use tokio::task::JoinSet;
use tokio::task::coop::consume_budget;

use self::identity::Identity;
use crate::command::{Command, Credentials, Hello};
use crate::error::{RedisError, Result};
use crate::gateway::{Gateway, User};
use crate::group::Acknowledgements;
use crate::pubsub::Subscriptions;
use crate::reader::Reader;
use crate::resp::{Connection, Protocol, Reply, request_bytes};
use crate::stream::{count_existing, delete_streams};
use crate::transaction::Transaction;
use crate::write::{Write, write_all};

/// The version of Redis that the gateway reports. Clients choose their handshake by this version.
const REDIS_VERSION: &str = "7.4.0";
/// The size of the requests in one turn. After a turn, a session completes its writes, delivers
/// messages and checks its credentials.
const TURN_BYTES: usize = 512 << 10;

/// Serves a connection until it ends.
pub(crate) async fn serve(gateway: Arc<Gateway>, socket: Socket) {
    let mut session = Session {
        connection: Connection::new(socket.stream, gateway.metrics.errors.clone()),
        identity: Identity::new(Arc::clone(&gateway), socket.address, socket.permit),
        gateway,
        subscriptions: Subscriptions::default(),
        transaction: None,
        collected: Collected::Nothing,
        blocked_read: JoinSet::new(),
        has_quit: false,
    };

    // End the subscriptions and a blocked read first, because closing can wait for the client.
    let Err(reason) = session.run().await;
    drop(session.subscriptions);
    drop(session.blocked_read);
    // The client may have left already.
    _ = session.connection.close(reason).await;
}

/// What has become of an allowed command.
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost an allocation per command"
)]
enum Admission {
    Execute(Command),
    /// The command is now part of the open transaction.
    Queued,
}

/// Consecutive commands of one kind, which are written together.
enum Collected {
    Nothing,
    Writes(Vec<Write>),
    Acknowledgements(Acknowledgements),
}

impl Collected {
    fn can_add(&self, command: &Command) -> bool {
        match (self, command) {
            (Self::Writes(_), Command::Write(_)) => true,
            (Self::Acknowledgements(earlier), Command::Acknowledge(later)) => {
                earlier.stream == later.stream
            }
            _ => false,
        }
    }

    fn add_write(&mut self, write: Write) {
        match self {
            Self::Writes(writes) => writes.push(write),
            _ => *self = Self::Writes(vec![write]),
        }
    }

    fn add_acknowledgement(&mut self, later: Acknowledgements) {
        match self {
            Self::Acknowledgements(earlier) => earlier.extend(later),
            _ => *self = Self::Acknowledgements(later),
        }
    }
}

struct Session {
    gateway: Arc<Gateway>,
    connection: Connection,
    identity: Identity,
    subscriptions: Subscriptions,
    transaction: Option<Transaction>,
    /// The writes that are completed before any other command, and at the end of a turn.
    collected: Collected,
    /// The read that is waiting, if any. Later commands wait for it, but messages are still
    /// delivered.
    blocked_read: JoinSet<Result<Reply>>,
    has_quit: bool,
}

impl Session {
    /// Serves the client, and returns the reason for closing the connection.
    async fn run(&mut self) -> Result<Infallible> {
        // This also signs the client in if the broker needs no credentials.
        Box::pin(self.reset()).await?;

        while !self.has_quit {
            let is_blocked = !self.blocked_read.is_empty();
            tokio::select! {
                error = self.identity.expired() => return Err(error),
                input = self.connection.input.wait(is_blocked) => {
                    input?;
                    // Complete the collected writes even if a later request was malformed.
                    let executed = self.execute_requests().await;
                    let completed = self.complete_writes().await;
                    completed.and(executed)?;
                }
                Some(read) = self.blocked_read.join_next() => {
                    let result = read.map_err(|_| ServiceError::Internal)?;
                    self.connection.send(result.into()).await?;
                }
                events = self.subscriptions.next_events() => {
                    let user = self.user()?;
                    self.subscriptions.deliver(&user, events, &mut self.connection).await?;
                }
            }
            self.connection.flush().await?;
        }
        Err(RedisError::Disconnected)
    }

    fn user(&self) -> Result<Arc<User>> {
        self.identity.user.clone().ok_or(RedisError::NoAuth)
    }

    fn is_resp2_subscriber(&self) -> bool {
        self.connection.protocol == Protocol::Resp2 && self.subscriptions.count() > 0
    }

    /// Executes the requests that have arrived, for one turn. An error closes the connection.
    async fn execute_requests(&mut self) -> Result<()> {
        let mut turn_bytes = 0;
        while turn_bytes < TURN_BYTES && self.blocked_read.is_empty() && !self.has_quit {
            let Some(request) = self.connection.input.next_request()? else {
                break;
            };
            consume_budget().await;
            self.gateway.metrics.commands.inc();
            turn_bytes += request_bytes(&request);

            let admitted = self.admit(&request);
            drop(request);

            // Any other kind of command must wait for the collected writes, so that it sees their
            // effects and its reply follows theirs.
            if !matches!(&admitted, Ok(Admission::Execute(next)) if self.collected.can_add(next)) {
                self.complete_writes().await?;
            }

            let replies = match admitted {
                Ok(Admission::Execute(command)) => self.execute(command).await,
                Ok(Admission::Queued) => Ok(vec![Reply::Status("QUEUED")]),
                Err(error) => {
                    // As in Redis, a rejected command makes the transaction's `EXEC` fail.
                    if let Some(transaction) = &mut self.transaction {
                        transaction.has_failed = true;
                    }
                    Err(error)
                }
            };

            match replies {
                Ok(replies) => {
                    for reply in replies {
                        self.connection.send(reply).await?;
                    }
                }
                Err(RedisError::Disconnected) => return Err(RedisError::Disconnected),
                Err(error) => self.connection.send(Reply::Error(error)).await?,
            }
        }
        Ok(())
    }

    /// Parses a request, checks that it is allowed now, and queues it if a transaction is open.
    fn admit(&mut self, request: &[Bytes]) -> Result<Admission> {
        let command = Command::parse(request)?;
        if self.is_resp2_subscriber() && !command.is_allowed_while_subscribed() {
            return Err(RedisError::Subscribed);
        }

        match (&self.identity.user, &mut self.transaction) {
            (None, _) if !command.is_allowed_before_authentication() => Err(RedisError::NoAuth),
            (Some(user), Some(transaction)) if !command.controls_transaction() => {
                transaction.queue(user, command, request_bytes(request))?;
                Ok(Admission::Queued)
            }
            _ => Ok(Admission::Execute(command)),
        }
    }

    /// Writes the collected records, and sends the replies to their commands.
    async fn complete_writes(&mut self) -> Result<()> {
        let replies = match std::mem::replace(&mut self.collected, Collected::Nothing) {
            Collected::Nothing => return Ok(()),
            Collected::Writes(writes) => Box::pin(write_all(&self.user()?, writes)).await,
            Collected::Acknowledgements(commands) => commands.execute(&self.user()?).await,
        };
        for reply in replies {
            self.connection.send(reply).await?;
        }
        Ok(())
    }

    /// Executes a command and returns its replies. A write or a blocked read has no reply yet, and
    /// a subscription has one for each name.
    async fn execute(&mut self, command: Command) -> Result<Vec<Reply>> {
        // Only some commands need a user, so each of them checks this result itself.
        let user = self.user();
        let reply = match command {
            Command::Write(write) => {
                self.collected.add_write(write);
                return Ok(Vec::new());
            }
            Command::Acknowledge(commands) => {
                self.collected.add_acknowledgement(commands);
                return Ok(Vec::new());
            }
            Command::Query(name, query) => Box::pin(query.run(&*user?, &name)).await?,
            Command::Group(command) => Box::pin(command.execute(&user?)).await?,
            Command::Exists(names) => {
                Reply::Integer(Box::pin(count_existing(&*user?, &names)).await?)
            }
            Command::Delete(names) => {
                Reply::Integer(Box::pin(delete_streams(&*user?, &names)).await?)
            }
            Command::Inquire(inquiry) => Box::pin(inquiry.execute(&*user?)).await?,
            Command::Read(reader) => return self.read(reader).await.map(Vec::from_iter),
            Command::Subscribe(kind, names) => {
                return Box::pin(self.subscriptions.subscribe(&*user?, kind, names)).await;
            }
            Command::Unsubscribe(kind, names) => {
                Box::pin(self.subscriptions.catch_up(&*user?, &mut self.connection)).await?;
                return self.subscriptions.unsubscribe(kind, names);
            }
            Command::Multi if self.transaction.is_some() => {
                return Err(RedisError::Invalid("MULTI calls can not be nested"));
            }
            Command::Multi => {
                self.transaction = Some(Transaction::default());
                Reply::OK
            }
            Command::Exec => {
                let transaction = self
                    .transaction
                    .take()
                    .ok_or(RedisError::Invalid("EXEC without MULTI"))?;
                Box::pin(transaction.execute(&user?)).await?
            }
            Command::Discard => {
                if self.transaction.take().is_none() {
                    return Err(RedisError::Invalid("DISCARD without MULTI"));
                }
                Reply::OK
            }
            Command::Auth(credentials) => self.authenticate(&credentials).await?,
            Command::Hello(hello) => self.hello(hello).await?,
            Command::Ping(text) if self.is_resp2_subscriber() => Reply::Array(vec![
                Reply::bulk("pong"),
                Reply::Bulk(text.unwrap_or_default()),
            ]),
            Command::Ping(None) => Reply::Status("PONG"),
            Command::Ping(Some(text)) | Command::Echo(text) => Reply::Bulk(text),
            Command::Info => info(&self.gateway),
            Command::ClientId => Reply::Integer(self.identity.id),
            Command::GetName if self.identity.name.is_empty() => Reply::NullBulk,
            Command::GetName => Reply::bulk(self.identity.name.clone()),
            Command::SetName(name) => self.change_identity(|identity| identity.name = name),
            Command::SetLibraryName(name) => {
                self.change_identity(|identity| identity.library_name = name)
            }
            Command::SetLibraryVersion(version) => {
                self.change_identity(|identity| identity.library_version = version)
            }
            Command::Select => Reply::OK,
            Command::Reset => self.reset().await?,
            Command::Quit => {
                self.has_quit = true;
                Reply::OK
            }
        };
        Ok(vec![reply])
    }

    /// Executes `XREAD` or `XREADGROUP`. Returns `None` if it blocks.
    async fn read(&mut self, mut reader: Reader) -> Result<Option<Reply>> {
        let user = self.user()?;
        if let Some(reply) = reader.read(&user).await? {
            return Ok(Some(reply));
        }

        let Some(time) = reader.block else {
            return Ok(Some(Reply::NullArray));
        };
        self.blocked_read.spawn(reader.block(user, time));
        Ok(None)
    }

    fn change_identity(&mut self, change: impl FnOnce(&mut Identity)) -> Reply {
        change(&mut self.identity);
        self.apply_identity();
        Reply::OK
    }

    /// Passes a change of the identity on to the input's memory accounting and the list of clients.
    fn apply_identity(&mut self) {
        self.connection.input.caller = self.identity.user.as_ref().map(|user| user.caller.clone());
        self.identity.update_listing(self.connection.protocol);
    }

    async fn authenticate(&mut self, credentials: &Credentials) -> Result<Reply> {
        // Existing subscriptions would keep the permissions of the previous user.
        if self.subscriptions.count() > 0 {
            return Err(RedisError::Invalid(
                "unsubscribe before authenticating again",
            ));
        }

        let authenticated = self.identity.authenticate(credentials).await;
        self.apply_identity();
        authenticated.map(|()| Reply::OK)
    }

    /// Executes `HELLO`, and returns the server's properties in the chosen protocol.
    async fn hello(&mut self, hello: Hello) -> Result<Reply> {
        if let Some(credentials) = &hello.credentials {
            self.authenticate(credentials).await?;
        }
        if let Some(name) = hello.name {
            self.identity.name = name;
        }
        self.connection.protocol = hello.protocol.unwrap_or(self.connection.protocol);
        self.apply_identity();

        let properties = [
            ("server", Reply::bulk("tailwater")),
            ("version", Reply::bulk(REDIS_VERSION)),
            ("proto", Reply::Integer(self.connection.protocol as i64)),
            ("id", Reply::Integer(self.identity.id)),
            ("mode", Reply::bulk("standalone")),
            ("role", Reply::bulk("master")),
            ("modules", Reply::Array(Vec::new())),
        ];
        Ok(Reply::fields(properties))
    }

    /// Puts the session into the state of a new connection.
    async fn reset(&mut self) -> Result<Reply> {
        self.subscriptions = Subscriptions::default();
        self.transaction = None;
        self.connection.protocol = Protocol::default();
        self.identity.reset().await?;
        self.apply_identity();
        Ok(Reply::Status("RESET"))
    }
}

/// Returns the fields of `INFO` that clients check before they use a connection.
fn info(gateway: &Gateway) -> Reply {
    Reply::bulk(format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\ntailwater_version:{}\r\nredis_mode:standalone\r\n\r\n\
         # Clients\r\nblocked_clients:{}\r\n\r\n\
         # Persistence\r\nloading:0\r\n\r\n# Replication\r\nrole:master\r\n\r\n# Cluster\r\ncluster_enabled:0\r\n",
        env!("CARGO_PKG_VERSION"),
        gateway.metrics.blocked_clients.get()
    ))
}
