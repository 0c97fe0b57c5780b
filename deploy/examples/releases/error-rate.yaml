# Replaces the smoke test of canary.yaml with a query to Prometheus, which must be reachable from the service's network.
#
#   shoal stack deploy -c canary.yaml -c error-rate.yaml shop
services:
  web:
    environment:
      # The query returns a sample only if too many requests fail.
      ERROR_QUERY: >-
        (sum(rate(${METRIC:-http_requests_total}{code=~"5.."}[1m])) or vector(0))
        / sum(rate(${METRIC:-http_requests_total}[1m])) > ${MAX_ERROR_RATE:-0.01}
    deploy:
      update_config:
        x-shoal:
          check:
            image: prom/prometheus:v3.5.0
            # promtool exits with 0 whatever the result is, so the shell tests its output.
            command: >-
              result=$$(promtool query instant ${PROMETHEUS:-http://prometheus:9090} "$$ERROR_QUERY")
              && echo "error rate above the limit: $${result:-no}" && test -z "$$result"
