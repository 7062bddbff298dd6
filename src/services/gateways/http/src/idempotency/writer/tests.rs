use super::*;

#[test]
fn transaction_is_retried_unless_the_request_is_at_fault() {
    let rows = [
        (ErrorCode::ProducerFenced, true),
        (ErrorCode::InvalidProducerEpoch, true),
        (ErrorCode::InvalidTxnState, true),
        (ErrorCode::ConcurrentTransactions, true),
        (ErrorCode::CoordinatorNotAvailable, true),
        (ErrorCode::NotEnoughReplicas, true),
        (ErrorCode::RequestTimedOut, true),
        (ErrorCode::TopicAuthorizationFailed, false),
        (ErrorCode::TransactionalIdAuthorizationFailed, false),
        (ErrorCode::UnknownTopicOrPartition, false),
        (ErrorCode::MessageTooLarge, false),
        (ErrorCode::InvalidRecord, false),
        (ErrorCode::ThrottlingQuotaExceeded, false),
    ];
    for (code, is_retried) in rows {
        let error = Error::check(code.code(), None, String::new).unwrap_err();
        assert_eq!(
            transaction_error(error).error_code == UNAVAILABLE,
            is_retried,
            "{code:?}"
        );
    }
}
