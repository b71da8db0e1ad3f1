<?xml version="1.0" encoding="UTF-8"?>
<!-- Describes the jar that tools/packaging/package builds. It builds nothing itself. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>zkcells</groupId>
  <artifactId>zkcells</artifactId>
  <version>@VERSION@</version>
  <name>zkcells</name>
  <description>A ZooKeeper server for tests: a JUnit 5 extension, and replacements for Curator's TestingServer and TestingCluster</description>
  <licenses>
    <license><name>MIT</name></license>
    <license><name>Apache-2.0</name></license>
  </licenses>
  <dependencies>
    <!-- Only ZooKeeperExtension needs it. -->
    <dependency>
      <groupId>org.junit.jupiter</groupId>
      <artifactId>junit-jupiter-api</artifactId>
      <version>5.9.2</version>
      <scope>provided</scope>
    </dependency>
    <!-- Only TestingCluster needs it. -->
    <dependency>
      <groupId>org.apache.zookeeper</groupId>
      <artifactId>zookeeper</artifactId>
      <version>3.8.0</version>
      <scope>provided</scope>
    </dependency>
  </dependencies>
</project>
