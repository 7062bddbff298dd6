//! Every public call on [`Tokio`] and [`Thread`], so that this crate has the code that `boxed.rs` shares.
//!
//! None of this runs. A call that is missing here works, but is compiled in each crate that makes it.

use crate::{
    BackgroundProducer, Client, Consumer, Error, GroupConsumer, Member, Producer, Runtime, Thread,
    Tokio, TransactionalProducer,
};

/// Returns futures that panic if they are polled. It is public only so that the compiler generates their code.
#[inline(never)]
#[must_use]
pub fn instantiate() -> [Box<dyn Future<Output = Result<(), Error>>>; 5] {
    [
        Box::new(record_calls::<Thread>()),
        Box::new(admin_calls::<Thread>()),
        Box::new(record_calls::<Tokio>()),
        Box::new(admin_calls::<Tokio>()),
        Box::new(background_calls()),
    ]
}

/// Returns a placeholder argument. If it were inlined, the calls would be removed as unreachable.
#[inline(never)]
fn any<T>() -> T {
    unreachable!("the future is never polled")
}

async fn record_calls<R: Runtime>() -> Result<(), Error> {
    let mut client = Client::<R>::connect(any(), any()).await?;
    client.supports_api(any(), any()).await?;
    client.describe(any()).await?;
    client.describe_at(any(), any()).await?;
    client.topic(any()).await?;
    client.topic_to_write(any()).await?;
    client.try_topic_to_write(any()).await?;
    client.offsets(any()).await?;
    client.offsets_or_end(any()).await?;
    client.bounds(any()).await?;
    client.batches(any(), any(), any()).await?;
    client.records_at(any(), any(), any(), any()).await?;
    let mut producer: Producer<R> = any();
    producer.send(any(), any(), any()).await?;
    producer.flush().await?;
    let mut consumer: Consumer<R> = any();
    consumer.poll(any()).await?;
    consumer.timestamps_at(any(), any()).await?;
    let mut member = Member::<R>::join(any(), any(), any(), any()).await?;
    member.poll(any()).await?;
    member.rewind().await?;
    member.commit().await?;
    member.commit_offsets(any()).await?;
    member.leave().await?;
    Ok(())
}

async fn admin_calls<R: Runtime>() -> Result<(), Error> {
    let mut client: Client<R> = any();
    client.acls().await?;
    client.may_alter_cluster().await?;
    client.add_acls(any()).await?;
    client.remove_acls(any()).await?;
    client.quotas().await?;
    client.set_quotas(any(), any()).await?;
    client.alter_quotas(any(), any(), any()).await?;
    client.create_topic(any(), any()).await?;
    client.delete_topic(any()).await?;
    client.add_partitions(any(), any(), any()).await?;
    client.configs(any()).await?;
    client.configs_of(any()).await?;
    client.cluster_configs(any()).await?;
    client.alter_configs(any(), any(), any()).await?;
    client.alter_broker_configs(any(), any()).await?;
    client.broker_configs(any(), any()).await?;
    client.topic_config_values(any(), any()).await?;
    client.trim(any(), any(), any()).await?;
    client.fullest_disk().await?;
    client.sizes().await?;
    client.list_groups().await?;
    client.describe_group(any()).await?;
    client.committed(any()).await?;
    client.commits(any()).await?;
    client.lag(any()).await?;
    client.commit(any(), any()).await?;
    client.delete_group(any()).await?;
    client.topic_operations(any()).await?;
    client.cluster_operations().await?;
    client.fenced_brokers().await?;
    client.quorum().await?;
    client.add_voter(any()).await?;
    client.remove_voter(any()).await?;
    client.unregister_broker(any()).await?;
    client.reassignments().await?;
    client.reassign(any()).await?;
    client.elect_preferred_leaders(any()).await?;
    client.replica_sizes(any(), any()).await?;
    client.remote_statuses(any()).await;
    client.replica_end_offsets(any(), any()).await?;
    client.resource_configs(any()).await?;
    client.topic_resource_configs(any()).await?;
    client.alter_resource_configs(any(), any(), any()).await?;
    client.list_transactions().await?;
    client.describe_transaction(any()).await?;
    client.fence_producer(any(), any()).await?;
    client.open_transactions(any()).await?;
    client.write_abort_marker(any()).await?;
    client.credentials().await?;
    client.set_password(any(), any(), any(), any()).await?;
    client.delete_credentials(any(), any()).await?;
    client.create_token(any(), any()).await?;
    client.create_token_for(any(), any(), any()).await?;
    client.tokens().await?;
    client.expire_token(any()).await?;
    Ok(())
}

async fn background_calls() -> Result<(), Error> {
    let background: BackgroundProducer = any();
    background.send(any(), any(), any()).await?.await?;
    background.flush().await?;
    let mut transactional = TransactionalProducer::init(any(), any()).await?;
    transactional.send(any(), any(), any()).await?;
    transactional.send_offsets(any(), any()).await?;
    transactional.commit().await?;
    transactional.abort().await?;
    let mut group = GroupConsumer::join(any(), any(), any()).await?;
    group.poll(any()).await?;
    group.maintain_membership().await?;
    group.rewind().await?;
    group.commit().await?;
    group.commit_offsets(any()).await?;
    group.close().await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails to compile if a call's future is not `Send`.
    #[test]
    fn futures_are_send() {
        fn assert_send(_: impl Future + Send) {}
        assert_send(record_calls::<Tokio>());
        assert_send(admin_calls::<Tokio>());
        assert_send(background_calls());
    }
}
