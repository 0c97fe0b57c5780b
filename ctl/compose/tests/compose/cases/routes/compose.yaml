services:
  web:
    image: nginx
    x-shoal:
      routes:
        - www.${DOMAIN}:${PORT}
        - Shop.Example.com.:8000
        - old.example.com/v1:8000
        - {host: shop.example.com, path: /admin/, port: "${PORT}", basic_auth: admins, allow: [192.0.2.0/24, "::1"]}
        - {host: intranet.example.com, port: 8000, https: false, basic_auth: staff, allow: 10.0.0.0/8}
        - host: chat.example.com
          path: /v1
          port: 8000
          sticky: true
          strip_prefix: true
          timeout: 10m
          redirect_from: WWW.chat.example.com
          request_headers: {X-Tenant: 7, Cookie: null}
          response_headers: {Strict-Transport-Security: max-age=31536000}
      update_config: {strategy: blue-green}
      error_rate: {max: 5%, min_requests: 50}
  api:
    image: nginx
    x-shoal:
      routes: shop.example.com/api:9000
      update_config: {strategy: canary, steps: [{weight: 10}]}
      error_rate: 0.5%
secrets:
  admins: {environment: ADMINS}
  staff: {external: true, name: company_staff}
