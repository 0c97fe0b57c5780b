//! Parses and formats routes and error rates.

use shoal_proto::spec::route::{Route, RouteError, parse_address_range, parse_host, parse_path};
use shoal_proto::value::InvalidValue;

const PPM_PER_PERCENT: f64 = 10_000.0;

/// Parses `HOST[/PATH]:PORT`.
pub fn parse_short(text: &str) -> Result<Route, InvalidValue> {
    let Some((location, port)) = text.rsplit_once(':').filter(|_| !text.contains("://")) else {
        return Err(InvalidValue(format!(
            "invalid route {text:?}: expected HOST[/PATH]:PORT with the container's port, such as shop.example.com:8000"
        )));
    };
    let (host, path) = parse_location(location).map_err(|error| InvalidValue(error.to_string()))?;
    Ok(Route {
        path,
        ..Route::new(host, parse_port(port)?)
    })
}

/// Parses `HOST[/PATH]` into the host and the path.
pub fn parse_location(text: &str) -> Result<(String, String), RouteError> {
    let (host, path) = text.find('/').map_or((text, "/"), |slash| text.split_at(slash));
    Ok((parse_host(host)?, parse_path(path)?))
}

pub fn parse_port(text: &str) -> Result<u16, InvalidValue> {
    let port = text.parse().ok().filter(|port| *port != 0);
    port.ok_or_else(|| {
        InvalidValue(format!(
            "invalid port {text:?}: expected a number from 1 to 65535"
        ))
    })
}

/// Validates an address or a subnet, and keeps its spelling.
pub fn parse_address(text: &str) -> Result<String, RouteError> {
    parse_address_range(text)?;
    Ok(text.to_owned())
}

/// Parses a percentage into millionths. The sign is required, because `0.5` could also mean a half.
pub fn parse_error_rate_ppm(text: &str) -> Result<u32, InvalidValue> {
    let percent = text
        .strip_suffix('%')
        .and_then(|number| number.parse::<f64>().ok());
    match percent.map(|percent| (percent * PPM_PER_PERCENT).round()) {
        Some(ppm) if (0.0..1e6).contains(&ppm) => Ok(ppm as u32),
        _ => Err(InvalidValue(format!(
            "invalid error rate {text:?}: expected a percentage below 100%, such as 5% or 0.5%"
        ))),
    }
}

pub fn format_error_rate(ppm: u32) -> String {
    format!("{}%", f64::from(ppm) / PPM_PER_PERCENT)
}

pub fn parse_min_requests(text: &str) -> Result<u64, InvalidValue> {
    let count = text.parse().ok().filter(|count| *count != 0);
    count.ok_or_else(|| InvalidValue(format!("invalid number of requests {text:?}: expected 1 or more")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_route_needs_a_host_and_a_port() {
        let route = parse_short("Shop.Test./api/:8000").unwrap();
        assert_eq!((route.key(), route.port), (("shop.test", "/api"), 8000));
        for text in [
            "",
            "a.test",
            ":80",
            "a.test:0",
            "a.test:80/api",
            "a.test:443:80",
            "https://a.test:80",
        ] {
            assert!(parse_short(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_error_rate_is_a_percentage_below_100() {
        for (text, ppm) in [("0%", 0), ("0.07%", 700), ("5%", 50_000)] {
            assert_eq!(parse_error_rate_ppm(text), Ok(ppm));
            assert_eq!(format_error_rate(ppm), text);
        }
        for text in ["0.05", "%", "-1%", "100%", "99.99999%", "NaN%"] {
            assert!(parse_error_rate_ppm(text).is_err(), "{text}");
        }
    }
}
