services:
  a:
    image: a
    x-shoal:
      lease: soon
      data:
        /cache: temporary
        /logs:
