//! Builds the request for each kind of notifier. Names and reasons become no markup, mention or link.

use aws_lc_rs::hmac;
use bytes::Bytes;
use data_encoding::BASE64;
use http::Request;
use http::header::CONTENT_TYPE;
use serde_json::{Value, json};
use shoal_proto::id::ClusterId;
use shoal_proto::object::notification::{Notification, NotificationItem, Notifier, NotifierKind};
use shoal_proto::sensitive::Sensitive;
use shoal_proto::time::Timestamp;

const SECRET_PREFIX: &str = "whsec_";
// The limits of a Slack section, a Discord message and an ntfy message. Counting bytes is safe for all three.
const SLACK_BYTES_MAX: usize = 3_000;
const DISCORD_BYTES_MAX: usize = 2_000;
const NTFY_BYTES_MAX: usize = 4_096;
/// Room for the count of omitted lines, and for a code fence.
const RESERVED_BYTES: usize = 80;
const DISCORD_SUPPRESS_EMBEDS: u32 = 1 << 2;

pub(crate) fn new_signing_secret() -> Sensitive {
    Sensitive(format!(
        "{SECRET_PREFIX}{}",
        BASE64.encode(&rand::random::<[u8; 32]>())
    ))
}

pub(super) fn request(
    cluster: ClusterId,
    notifier: &Notifier,
    message: &Notification,
    wall_now: Timestamp,
) -> http::Result<Request<Bytes>> {
    let url = notifier.spec.url.0.as_str();
    let mut request = Request::post(url).header(CONTENT_TYPE, "application/json");
    let body = match notifier.spec.kind {
        NotifierKind::Heartbeat => return Request::get(url).body(Bytes::new()),
        NotifierKind::Ntfy => {
            let is_urgent = message.event.ends_with(".down") || message.event.ends_with(".failed");
            return Request::post(url)
                .header(CONTENT_TYPE, "text/plain; charset=utf-8")
                .header("priority", if is_urgent { "high" } else { "default" })
                .body(text(notifier, message, NTFY_BYTES_MAX, str::to_owned).into());
        }
        NotifierKind::Slack => {
            let escape = |line: &str| {
                line.replace('&', "&amp;")
                    .replace('<', "&lt;")
                    .replace('>', "&gt;")
            };
            let text = text(notifier, message, SLACK_BYTES_MAX, escape);
            let section =
                json!({"type": "section", "text": {"type": "plain_text", "text": text, "emoji": false}});
            json!({"text": text.lines().next(), "mrkdwn": false, "unfurl_links": false, "blocks": [section]})
        }
        NotifierKind::Discord => {
            let text = text(notifier, message, DISCORD_BYTES_MAX, |line| {
                line.replace('`', "'")
            });
            json!({"content": format!("```\n{text}\n```"), "allowed_mentions": {"parse": []}, "flags": DISCORD_SUPPRESS_EMBEDS})
        }
        NotifierKind::Json => payload(cluster, notifier, message),
    };
    let body = body.to_string();
    if let Some(secret) = &notifier.signing_secret {
        // Sequence numbers repeat after a restore, so the id also has the time.
        let id = format!("msg_{cluster}_{}_{}", message.at.as_ms(), message.sequence);
        let seconds = wall_now.as_ms() / 1_000;
        request = request
            .header("webhook-signature", sign(secret, &id, seconds, &body))
            .header("webhook-timestamp", seconds)
            .header("webhook-id", id);
    }
    request.body(body.into())
}

/// Signs a body as the Standard Webhooks specification describes.
fn sign(secret: &Sensitive, id: &str, seconds: u64, body: &str) -> String {
    let encoded = secret.0.trim_start_matches(SECRET_PREFIX);
    let key = BASE64
        .decode(encoded.as_bytes())
        .expect("a manager encoded the secret");
    let tag = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, &key),
        format!("{id}.{seconds}.{body}").as_bytes(),
    );
    format!("v1,{}", BASE64.encode(tag.as_ref()))
}

fn reason<'i>(notifier: &Notifier, item: &'i NotificationItem) -> &'i str {
    item.full_reason
        .as_ref()
        .filter(|_| notifier.spec.task_output)
        .unwrap_or(&item.reason)
}

fn payload(cluster: ClusterId, notifier: &Notifier, message: &Notification) -> Value {
    let to_json = |item: &NotificationItem| {
        let (subject, reason) = (&item.subject, reason(notifier, item));
        json!({"kind": subject.kind, "name": subject.name, "state": item.state, "reason": reason})
    };
    let time = jiff::Timestamp::from_millisecond(message.at.as_ms().cast_signed()).unwrap_or_default();
    json!({
        "type": message.event,
        "timestamp": time.to_string(),
        "data": {
            "cluster": cluster.to_string(),
            "title": message.title,
            "items": message.items.iter().map(to_json).collect::<Value>(),
            "omitted": message.omitted,
        },
    })
}

/// Formats the title and as many items as fit, one on each line.
fn text(notifier: &Notifier, message: &Notification, bytes_max: usize, escape: fn(&str) -> String) -> String {
    // Clients turn URLs into links even in plain text.
    let plain = |line: String| escape(&line.replace(char::is_control, " ").replace("://", "[:]//"));
    let mut text = plain(format!("Shoal ({}): {}", notifier.name, message.title));
    let mut omitted = message.omitted;
    for item in &message.items {
        let (subject, reason) = (&item.subject, reason(notifier, item));
        let line = plain(format!(
            "- {} {} {}: {reason}",
            subject.kind, subject.name, item.state
        ));
        if text.len() + line.len() + RESERVED_BYTES > bytes_max {
            omitted += 1;
        } else {
            text.extend(["\n", &line]);
        }
    }
    if omitted > 0 {
        text.push_str(&format!("\nand {omitted} more: see shoal cluster status"));
    }
    text
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::notification::IncidentSubject;
    use shoal_proto::object::notification::NotifierKind::{Discord, Json, Ntfy, Slack};

    use super::*;

    fn notifier(kind: NotifierKind) -> Notifier {
        let mut notifier = Notifier::default();
        (notifier.spec.kind, notifier.spec.url.0) = (kind, "https://hooks.example/a".to_owned());
        notifier
    }

    fn build(notifier: &Notifier, items: usize, now_ms: u64) -> Request<String> {
        let item = NotificationItem {
            subject: IncidentSubject {
                kind: "service".to_owned(),
                name: "web".to_owned(),
            },
            state: "down".to_owned(),
            reason: "<!channel> & @everyone\n``` [ü](https://a.example)".to_owned(),
            full_reason: Some("output".to_owned()),
        };
        let message = Notification {
            items: vec![item; items],
            ..Notification::default()
        };
        let built = request(
            ClusterId::new(Timestamp::ZERO, 1),
            notifier,
            &message,
            Timestamp::from_ms(now_ms),
        );
        built
            .unwrap()
            .map(|body| String::from_utf8(body.to_vec()).unwrap())
    }

    fn shown(kind: NotifierKind, items: usize) -> String {
        let body = build(&notifier(kind), items, 0).into_body();
        let Ok(json) = serde_json::from_str::<Value>(&body) else {
            return body;
        };
        json["content"]
            .as_str()
            .or(json["blocks"][0]["text"]["text"].as_str())
            .unwrap()
            .to_owned()
    }

    #[test]
    fn signature_matches_the_standard_webhooks_vector() {
        let secret = Sensitive(format!("{SECRET_PREFIX}MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"));
        assert_eq!(
            sign(
                &secret,
                "msg_p5jXN8AQM9LWM0D4loKWxJek",
                1_614_265_330,
                r#"{"test": 2432232314}"#
            ),
            "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
        );
    }

    #[test]
    fn retry_keeps_its_id_and_is_signed_again() {
        let (mut notifier, secret) = (notifier(Json), new_signing_secret());
        notifier.signing_secret = Some(secret.clone());
        let (first, retry) = (build(&notifier, 1, 0), build(&notifier, 1, 9_000));
        let id = first.headers()["webhook-id"].to_str().unwrap();
        assert_eq!(retry.headers()["webhook-timestamp"], "9");
        assert_eq!(
            retry.headers()["webhook-signature"],
            sign(&secret, id, 9, first.body())
        );
    }

    #[test]
    fn reasons_stay_text() {
        assert!(shown(Slack, 1).contains("&lt;!channel&gt; &amp; @everyone "));
        assert_eq!(shown(Discord, 1).matches('`').count(), 6);
        assert!(
            build(&notifier(Discord), 1, 0)
                .body()
                .contains(r#""allowed_mentions":{"parse":[]}"#)
        );
        assert!(
            [Slack, Discord, Ntfy]
                .iter()
                .all(|kind| !shown(*kind, 1).contains("://"))
        );
    }

    #[test]
    fn long_message_fits_and_counts_the_rest() {
        for (kind, limit) in [(Slack, 3_000), (Discord, 2_000), (Ntfy, 4_096)] {
            let text = shown(kind, 100);
            let omitted = 100 - text.matches("service web").count();
            assert!(
                text.len() <= limit && text.contains(&format!("and {omitted} more")),
                "{text}"
            );
        }
    }

    #[test]
    fn output_needs_the_setting() {
        for mut notifier in [Json, Slack, Discord, Ntfy].map(notifier) {
            assert!(!build(&notifier, 1, 0).body().contains("output"));
            notifier.spec.task_output = true;
            assert!(build(&notifier, 1, 0).body().contains("output"));
        }
    }
}
