//! The GraphQL schema. The doc comments of its types and fields are what introspection returns.
//!
//! Each operation has a *budget* of Kafka calls and memory. A resolver charges that budget for all
//! data that it returns, because juniper, the GraphQL library, copies the fields below it without
//! any check. Fields that can fail are nullable, so that an error leaves the other results intact.

mod groups;
mod mutation;
mod records;
mod topics;

use std::sync::LazyLock;

use futures_util::stream::BoxStream;
use juniper::{
    DefaultScalarValue, GraphQLScalar, ParseScalarResult, ParseScalarValue, RootNode, Scalar,
    ScalarToken, ScalarValue, graphql_object, graphql_subscription,
};
use tailwater_feed::Position;
use tailwater_feed::api::check::check_range;
use tailwater_feed::api::read::ReadRange;
use tailwater_feed::api::streams::start_at;

use self::groups::Group;
pub(crate) use self::mutation::Mutation;
use self::records::{RecordEvent, RecordPage};
use self::topics::Topic;
use crate::analysis::{DEPTH_MAX, SELECTIONS_MAX};
use crate::context::Context;
use crate::error::{Resolved, ResolverError};

const TOKENS_MAX: usize = 10_000;

pub(crate) static SCHEMA: LazyLock<RootNode<Query, Mutation, Subscription>> = LazyLock::new(|| {
    RootNode::new(Query, Mutation, Subscription)
        .limit_depth(DEPTH_MAX)
        .limit_tokens(TOKENS_MAX)
        .limit_fields(SELECTIONS_MAX)
});

/// A 64-bit integer as a decimal string. An input may also be a number below 2^53.
#[derive(GraphQLScalar)]
struct Long(i64);

impl Long {
    fn into_inner(self) -> i64 {
        self.0
    }

    fn to_output(&self) -> String {
        self.0.to_string()
    }

    fn from_input(value: &Scalar<impl ScalarValue>) -> Result<Self, Box<str>> {
        // A float represents integers exactly only below 2^53.
        let is_exact = |number: &f64| number.fract() == 0.0 && number.abs() < 2_f64.powi(53);
        let parsed = match value.try_as_str() {
            Some(text) => text.parse().ok(),
            None => value
                .try_to_float()
                .filter(is_exact)
                .map(|number| number as i64),
        };
        parsed
            .map(Self)
            .ok_or_else(|| "expected a 64-bit integer as a string".into())
    }

    /// Parses a literal. An integer is kept as text, so that it need not fit GraphQL's 32 bits.
    fn parse_token<S: ScalarValue>(token: ScalarToken<'_>) -> ParseScalarResult<S> {
        match token {
            ScalarToken::Int(digits) => Ok(digits.to_owned().into()),
            _ => <String as ParseScalarValue<S>>::from_str(token),
        }
    }
}

pub(crate) struct Query;

#[graphql_object(context = Context, scalar = DefaultScalarValue)]
impl Query {
    /// The topics that the caller may describe, by name.
    async fn topics(context: &Context) -> Resolved<Option<Vec<Topic>>> {
        Topic::list(context).await.map(Some)
    }

    /// One topic.
    async fn topic(context: &Context, name: String) -> Resolved<Option<Topic>> {
        Topic::find(context, name).await.map(Some)
    }

    /// The consumer groups that the caller may describe, by ID.
    async fn groups(context: &Context) -> Resolved<Option<Vec<Group>>> {
        Group::list(context).await.map(Some)
    }

    /// One consumer group.
    async fn group(context: &Context, id: String) -> Resolved<Option<Group>> {
        Group::find(context, id).await.map(Some)
    }

    /// Committed records of one partition: from `offset`, or else from `timestamp`, or else the
    /// earliest.
    async fn records(
        context: &Context,
        topic: String,
        #[graphql(default)] partition: i32,
        offset: Option<Long>,
        #[graphql(desc = "Unix milliseconds.")] timestamp: Option<Long>,
        #[graphql(
            default = 100,
            desc = "At most 1,000. A page also ends at about 1 MiB."
        )]
        limit: i32,
        #[graphql(default, desc = "Converts data with a registered schema to JSON.")] decode: bool,
    ) -> Resolved<Option<RecordPage>> {
        check_range("limit", limit, 1..=1000)?;
        let range = ReadRange {
            partition,
            offset: offset.map(Long::into_inner),
            timestamp: timestamp.map(Long::into_inner),
            limit: Some(limit as usize),
            wait_ms: None,
        };
        records::read(context, topic.into(), range, decode)
            .await
            .map(Some)
    }
}

pub(crate) struct Subscription;

type RecordEvents = BoxStream<'static, Result<RecordEvent, ResolverError>>;

#[graphql_subscription(context = Context, scalar = DefaultScalarValue)]
impl Subscription {
    /// The committed records of all partitions. The first starting point that is set applies. With
    /// none, only new records are sent.
    async fn records(
        context: &Context,
        topic: String,
        #[graphql(desc = "From any stream of this topic, also over HTTP or gRPC.")]
        position: Option<String>,
        #[graphql(desc = "Unix milliseconds.")] timestamp: Option<Long>,
        #[graphql(default)] from_earliest: bool,
        #[graphql(default, desc = "Converts data with a registered schema to JSON.")] decode: bool,
    ) -> Result<RecordEvents, ResolverError> {
        let position = position
            .as_deref()
            .map(str::parse::<Position>)
            .transpose()?;
        let start = start_at(position, timestamp.map(Long::into_inner), from_earliest)?;
        records::subscribe(&context.session, topic.into(), start, decode).await
    }
}
