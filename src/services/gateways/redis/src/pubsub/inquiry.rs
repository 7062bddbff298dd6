//! The Redis command `PUBSUB`, which describes the subscriptions in this gateway process. A user
//! learns only of the channels that it may subscribe to.

use tailwater_security::Operation;

use super::glob::{Glob, charge};
use crate::error::Result;
use crate::gateway::User;
use crate::memory::PeakReservation;
use crate::resp::Reply;

/// A subcommand of `PUBSUB`.
pub(crate) enum Inquiry {
    /// `CHANNELS`, with its pattern.
    Channels(Option<String>),
    /// `NUMSUB`, with its channels.
    Subscribers(Vec<String>),
    /// `NUMPAT`.
    Patterns,
}

impl Inquiry {
    pub(crate) async fn execute(self, user: &User) -> Result<Reply> {
        let gateway = &user.gateway;
        let mut replies = Vec::new();
        match self {
            Self::Channels(pattern) => {
                let glob = Glob::compile(pattern.as_deref().unwrap_or("*").as_bytes())?;
                let channels = gateway.receivers.channels();
                let bytes = channels.iter().map(|name| size_of::<Reply>() + name.len());
                let mut memory = PeakReservation::default();
                memory.cover(&user.caller, bytes.sum())?;

                for channel in channels {
                    charge(channel.len()).await;
                    if glob.matches(channel.as_bytes())
                        && user
                            .may(Operation::Read, &gateway.topic_of(&channel)?)
                            .await?
                    {
                        replies.push(Reply::bulk(channel));
                    }
                }
            }
            Self::Subscribers(channels) => {
                for channel in channels {
                    let topic = gateway.topic_of(&channel)?;
                    user.require(Operation::Read, &topic).await?;
                    let count = gateway.receivers.subscribers(&channel);
                    replies.extend([Reply::bulk(channel), Reply::Integer(count)]);
                }
            }
            Self::Patterns => return Ok(Reply::Integer(gateway.receivers.patterns() as i64)),
        }
        Ok(Reply::Array(replies))
    }
}
