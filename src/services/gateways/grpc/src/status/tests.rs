use tailwater_feed::api::error as api;

use super::*;

/// The meanings of the codes are in gRPC's statuscodes.md.
#[test]
fn errors_have_the_status_code_of_their_cause() {
    let rows = [
        (api::BAD_REQUEST, Code::InvalidArgument),
        (api::REJECTED, Code::InvalidArgument),
        (api::UNAUTHENTICATED, Code::Unauthenticated),
        (api::DENIED, Code::PermissionDenied),
        (api::UNKNOWN_TOPIC, Code::NotFound),
        (api::UNKNOWN_PARTITION, Code::NotFound),
        (api::CONFLICT, Code::FailedPrecondition),
        (api::TOPIC_RECREATED, Code::FailedPrecondition),
        (api::OUT_OF_RANGE, Code::OutOfRange),
        (api::TOO_LARGE, Code::ResourceExhausted),
        (api::LIMIT_REACHED, Code::ResourceExhausted),
        (api::UNAVAILABLE, Code::Unavailable),
        (0, Code::Internal),
    ];
    for (error_code, expected) in rows {
        assert_eq!(
            to_status(ApiError::new(error_code, "")).code(),
            expected,
            "{error_code}"
        );
    }
}

#[test]
fn long_message_is_cut_between_characters() {
    let status = to_status(ApiError::bad_request("€".repeat(1000)));
    assert_eq!(status.message(), "€".repeat(MESSAGE_BYTES_MAX / 3));
}
