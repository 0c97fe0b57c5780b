services:
  web:
    image: nginx
    x-shoal:
      routes:
        - host: a.example.com
          port: 80
          request_headers:
            X-Two-Lines: "one\r\nSet-Cookie: two"
            Content-Length: 0
            X_Forwarded_For: 192.0.2.1
            Host: null
            X-Empty: ""
          response_headers:
            "X-Colon:": 1
            X-List: [1, 2]
            Content-Security-Policy: |
              default-src 'self'
        - {host: b.example.com, port: 80, request_headers: {X-Twice: 1, x-twice: 2}}
        - {host: c.example.com, port: 80, response_headers: ["X-Frame-Options: DENY"]}
        - {host: d.example.com, port: 80, redirect_from: d.example.com}
        - {host: e.example.com, port: 80, redirect_from: [f.example.com]}
        - {host: f.example.com, port: 80, redirect_from: [e.example.com]}
        - {host: g.example.com, port: 80, redirect_from: ["https://www.example.com"]}
        - {host: h.example.com, port: 80, strip_prefix: true}
        - {host: i.example.com, port: 80, timeout: 0s}
        - {host: j.example.com, port: 80, timeout: 600, sticky: cookie}
