version: "3.8"
services:
  web:
    image: nginx:latest
    networks: [webnet]
    ports: ["80:80"]
    deploy:
      replicas: 2
networks:
  webnet: {}
