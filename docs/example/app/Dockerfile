FROM debian:12.11-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends curl gunicorn python3-psycopg2 \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /app
COPY app.py .
USER nobody
CMD ["gunicorn", "--bind", ":8000", "--workers", "2", "app:application"]
