//! Recognizes the environment variables that Kubernetes injects for each service in the namespace.
//!
//! An unknown `TAILWATER_*` variable is normally a startup error. But a Kubernetes service named
//! `tailwater` or `tailwater-*` causes variables with that prefix, such as
//! `TAILWATER_SERVICE_HOST=10.0.0.1` and `TAILWATER_PORT=tcp://10.0.0.1:9092`. These must be
//! ignored.

/// Returns whether Kubernetes injected this variable. `rest` is its name after `TAILWATER_`. The
/// value is checked too, so that `TAILWATER_PORT=9092` is still reported as an unknown key.
pub fn set_by_kubernetes(rest: &str, value: &str) -> bool {
    let words: Vec<&str> = rest.split('_').collect();

    // The service's name may have further words, as in `TAILWATER_ADMIN_SERVICE_HOST`, so try every
    // suffix of the name.
    (0..words.len()).any(|at| match words.get(at..).unwrap_or_default() {
        ["SERVICE", "HOST"] => value.parse::<std::net::IpAddr>().is_ok(),
        // Also matches `SERVICE_PORT_<NAME>`, for named ports.
        ["SERVICE", "PORT", ..] => value.parse::<u16>().is_ok(),
        ["PORT"] => is_address_of_a_service(value),
        ["PORT", port, protocol] => is_port(port, protocol) && is_address_of_a_service(value),
        ["PORT", port, protocol, "PROTO" | "PORT" | "ADDR"] => is_port(port, protocol),
        _ => false,
    })
}

fn is_port(port: &str, protocol: &str) -> bool {
    port.parse::<u16>().is_ok() && ["TCP", "UDP", "SCTP"].contains(&protocol)
}

fn is_address_of_a_service(value: &str) -> bool {
    let protocols = ["tcp://", "udp://", "sctp://"];
    protocols.iter().any(|protocol| value.starts_with(protocol))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_variables_are_recognized_by_name_and_value() {
        for (rest, value) in [
            ("SERVICE_HOST", "10.0.0.7"),
            ("SERVICE_HOST", "fd00::7"),
            ("SERVICE_PORT", "9092"),
            ("SERVICE_PORT_KAFKA_CLIENTS", "9092"),
            ("PORT", "tcp://10.0.0.7:9092"),
            ("PORT_9092_TCP", "tcp://10.0.0.7:9092"),
            ("PORT_9092_TCP_PROTO", "tcp"),
            ("PORT_9092_TCP_PORT", "9092"),
            ("PORT_9092_TCP_ADDR", "10.0.0.7"),
            ("PORT_53_UDP_ADDR", "10.0.0.7"),
            ("ADMIN_SERVICE_HOST", "10.0.0.8"),
            ("ADMIN_SERVICE_PORT", "9644"),
            ("ADMIN_PORT", "tcp://10.0.0.8:9644"),
            ("ADMIN_PORT_9644_TCP_ADDR", "10.0.0.8"),
            ("0_SERVICE_HOST", "10.0.0.9"),
            ("0_PORT_9092_TCP", "tcp://10.0.0.9:9092"),
            // A service called tailwater-service.
            ("SERVICE_SERVICE_HOST", "10.0.0.9"),
            ("SERVICE_PORT_9092_TCP_PROTO", "tcp"),
            ("SERVICE_PORT", "tcp://10.0.0.9:9092"),
        ] {
            assert!(set_by_kubernetes(rest, value), "{rest}={value}");
        }
    }

    #[test]
    fn user_variables_are_not_mistaken_for_service_variables() {
        for (rest, value) in [
            ("PORT", "9092"),
            ("HOST", "10.0.0.7"),
            ("LISTEN_PORT", "9092"),
            ("SERVICE_HOST", "broker"),
            ("SERVICE", "tailwater"),
            ("ADMIN", "10.0.0.8:9644"),
            ("ADMIN_HOST", "10.0.0.8"),
            ("PORT_BASE", "9093"),
            ("DATA_DIRR", "/data"),
        ] {
            assert!(!set_by_kubernetes(rest, value), "{rest}={value}");
        }
    }
}
